"""Request types of /1.0/instances/NAME/metadata."""

import msgspec

from lxdnode.drivers.images import metadata


class Template(msgspec.Struct):
    """A template entry in metadata.yaml: which file to render, and when. Omitted or null fields are empty."""

    when: list[str] | None = None
    create_only: bool = False
    template: str = ""
    properties: dict[str, str] | None = None


class MetadataPut(msgspec.Struct):
    """Request to replace a container's metadata.yaml. Omitted or null fields are empty."""

    architecture: str = ""
    creation_date: int = 0
    expiry_date: int = 0
    properties: dict[str, str] | None = None
    templates: dict[str, Template] | None = None

    def to_metadata(self) -> metadata.Metadata:
        """Convert this request to the metadata that is written to metadata.yaml."""
        return metadata.Metadata(
            architecture=self.architecture,
            creation_date=self.creation_date,
            expiry_date=self.expiry_date,
            properties=self.properties or {},
            templates={path: _to_template(template) for path, template in (self.templates or {}).items()},
        )


def _to_template(template: Template) -> metadata.Template:
    return metadata.Template(template.when or [], template.create_only, template.template, template.properties or {})
