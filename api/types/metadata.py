"""Request types of /1.0/instances/NAME/metadata."""

import msgspec

from lxdnode.drivers.images import metadata


class Template(msgspec.Struct):
    """A template entry in metadata.yaml: which file to render, and when. Omitted or null fields are empty."""

    when: list[str] | None = None
    create_only: bool = False
    template: str = ""
    properties: dict[str, str] | None = None
    uid: metadata.OwnerId = ""
    gid: metadata.OwnerId = ""
    mode: metadata.Mode = ""


class MetadataPut(msgspec.Struct):
    """Request to change an instance's metadata.yaml. Omitted fields are empty in a PUT, and unchanged in a PATCH."""

    architecture: str | None = None
    creation_date: int | None = None
    expiry_date: int | None = None
    properties: dict[str, str] = {}
    templates: dict[str, Template] = {}

    def apply_to(self, old: metadata.Metadata) -> metadata.Metadata:
        """Return `old` with the fields of this request, merging properties and templates by key."""
        return metadata.Metadata(
            architecture=old.architecture if self.architecture is None else self.architecture,
            creation_date=old.creation_date if self.creation_date is None else self.creation_date,
            expiry_date=old.expiry_date if self.expiry_date is None else self.expiry_date,
            properties=old.properties | self.properties,
            templates=old.templates | {path: _to_template(template) for path, template in self.templates.items()},
        )


def _to_template(template: Template) -> metadata.Template:
    return metadata.Template(
        template.when or [],
        template.create_only,
        template.template,
        template.properties or {},
        uid=template.uid or msgspec.UNSET,
        gid=template.gid or msgspec.UNSET,
        mode=template.mode or msgspec.UNSET,
    )
