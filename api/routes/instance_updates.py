"""The endpoint that updates an application container to the current image of its tag."""

from dataclasses import replace
from functools import partial
from typing import Any

from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.instances import authorize_change, find_local_instance, start_operation
from lxdnode.api.types.instances import UpdatePost
from lxdnode.node.application_updates.updater import UpdateRequest
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.errors import Invalid
from lxdnode.node.operations.operations import Operation
from lxdnode.node.records.instances import Expanded
from lxdnode.node.records.projects import IMAGES_FEATURE, VOLUMES_FEATURE

blueprint = ApiBlueprint("instance_updates", __name__)


@blueprint.api_route("POST", "/1.0/instances/<name>/update", permission=Permission.EDIT, body=UpdatePost)
async def update_image(request: ApiRequest) -> Response:
    """Update an application container if its tag has a new image, and roll back unless it becomes healthy.

    The finished operation's metadata has `updated`, and the name of the `snapshot` with the old version. Cancelling
    the operation rolls back.
    """
    instance = await find_local_instance(request)
    body = await request.json(UpdatePost)
    if body.reference and body.fingerprint:
        raise Invalid('Name the new image with either "reference" or "fingerprint"')
    # The image is pulled with the project's credentials, or was.
    if (body.reference or body.fingerprint) and not request.may(Entitlement.EDIT):
        request.require(Entitlement.VIEW_IMAGES)
    request.require_if_inherited(IMAGES_FEATURE, Entitlement.CREATE_IMAGES)
    if body.rollback_volumes:
        request.require_feature(VOLUMES_FEATURE, Entitlement.EDIT_VOLUMES)
    change = partial(_merged, body) if body.config or body.devices else None
    if change:
        authorize_change(request, instance.id, change)
    updater = request.services.instances.updater
    wanted = UpdateRequest(
        requestor=request.caller.author,
        reference=body.reference,
        fingerprint=body.fingerprint,
        change=change,
        rollback_volumes=body.rollback_volumes,
        discard_data=body.discard_data,
        restricted=not request.caller.is_admin,
    )
    updater.check(instance.id, wanted)

    async def update(operation: Operation) -> None:
        snapshot = await updater.update(instance.id, replace(wanted, report=operation.progress("update_progress")))
        operation.update(metadata={"updated": bool(snapshot), "snapshot": snapshot})

    description = "Updating the image of an instance"
    return start_operation(
        request, description, instance.name, update, deferred_cancel=True, delays_shutdown=False, heavy=True
    )


def _merged(body: UpdatePost, old: Expanded) -> dict[str, Any]:
    devices = {name: device for name, device in (old.record.devices | body.devices).items() if device}
    return {"config": old.local | body.config, "devices": devices, "profiles": old.profiles}
