"""Valid and invalid images that the cases upload."""

import gzip
import hashlib
import os
from dataclasses import dataclass

from scripts.lib.busybox import Entry, Parts, archive, assemble, find_busybox, split, unified

_METADATA = """\
architecture: {architecture}
creation_date: 1700000000
{expiry}properties:
  architecture: {architecture}
  description: dt {name} image
  name: {name}
  os: Busybox
templates:
  /etc/hostname:
    when: [create, copy]
    template: hostname.tpl
{template_options}"""


@dataclass(frozen=True)
class Images:
    """Contents and fingerprints by name. The image "split" consists of the files "split_meta" and "split_root"."""

    files: dict[str, bytes]
    fingerprints: dict[str, str]


def _metadata(name: str, *, optional_fields: bool = True) -> tuple[Entry, ...]:
    text = _METADATA.format(
        architecture=os.uname().machine,
        name=name,
        expiry="expiry_date: 2900000000\n" if optional_fields else "",
        template_options="    properties: {}\n    create_only: false\n" if optional_fields else "",
    )
    template = Entry("templates/hostname.tpl", 0o644, b"{{ container.name }}\n")
    return Entry("metadata.yaml", 0o644, text.encode()), Entry("templates"), template


def _with_metadata(text: bytes) -> bytes:
    return unified(Parts((Entry("metadata.yaml", 0o644, text),), ()))


def build_images() -> Images:
    """Build all images. Only "busybox" can be started."""
    root = (*map(Entry, ("bin", "dev", "etc", "proc", "root", "sys")), Entry("etc/hostname", 0o644, b"x\n"))
    files = {
        "busybox": unified(Parts(_metadata("busybox", optional_fields=False), assemble(find_busybox()).root)),
        "small": unified(Parts(_metadata("small"), root)),
        "other": unified(Parts(_metadata("other"), root)),
    }
    fingerprints = {name: hashlib.sha256(data).hexdigest() for name, data in files.items()}
    files["split_meta"], files["split_root"] = split(Parts(_metadata("split"), root))
    fingerprints["split"] = hashlib.sha256(files["split_meta"] + files["split_root"]).hexdigest()
    files |= {
        "garbage": b"this is not an image\n" * 100,
        "nometa": unified(Parts((), ())),
        "noroot": gzip.compress(archive(_metadata("noroot")[:1]), mtime=0),
        "baddate": _with_metadata(b"architecture: x86_64\nproperties: {}\n"),
        "badarch": _with_metadata(b"architecture: vax\ncreation_date: 1\n"),
        "badyaml": _with_metadata(b"{{{: not yaml"),
    }
    return Images(files, fingerprints)
