"""Diagnostic checks of the programs that download and run OCI images. They block."""

from collections.abc import Iterator

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.oci.config import is_application
from lxdnode.drivers.oci.reference import REFERENCE_KEY
from lxdnode.drivers.oci.runtime_files import find_busybox
from lxdnode.drivers.oci.skopeo import missing_programs
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding
from lxdnode.node.images.db import all_images
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.projects import project_names


def check_applications(context: Context) -> Iterator[Finding]:
    """Check that this member can start application containers.

    The check applies if the cluster has any, because they may move to this member.
    """
    try:
        find_busybox()
    except DriverError:
        if any(is_application(instance.config) for _id, instance in context.view.all(INSTANCES)):
            message = "This member lacks a static BusyBox, so it cannot start application containers"
            yield Finding(FindingType.APPLICATIONS_CANNOT_START, "high", message, "Run: apt install busybox-static")


def check_oci_images(context: Context) -> Iterator[Finding]:
    """Check that this member has the programs to pull OCI images, if the cluster uses registries.

    Every member needs the programs, because any member can become the leader.
    """
    if not (missing := missing_programs()):
        return
    view = context.view
    has_images = any(image.pulled for project in project_names(view) for _id, image in all_images(view, project))
    if has_images or any(REFERENCE_KEY in instance.config for _id, instance in view.all(INSTANCES)):
        message = f"This member lacks {' and '.join(missing)}, so it cannot pull or update OCI images"
        yield Finding(FindingType.OCI_IMAGES_UNAVAILABLE, "moderate", message, f"Run: apt install {' '.join(missing)}")
