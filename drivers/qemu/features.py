"""Find what a host's QEMU can offer to a guest, and choose a CPU that several hosts can offer.

A set of features has the hypervisor (`kvm` or `emulation`), machine types, CPU models, and CPU flags such as `+avx2`.
"""

import re
from collections.abc import Collection, Iterable

import msgspec

from lxdnode.drivers import command
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.qemu import host
from lxdnode.drivers.qemu.layout import Layout

_MODELS = """
    EPYC-Turin EPYC-Genoa EPYC-Milan EPYC-Rome EPYC GraniteRapids SapphireRapids Icelake-Server Cooperlake
    Cascadelake-Server Skylake-Server Skylake-Client Broadwell Haswell IvyBridge SandyBridge Westmere Nehalem
""".split()
"""Best first. AMD's come before Intel's, because an AMD host can also offer some of those."""
_BASIC_MODEL = "qemu64"
_BEFORE_XSAVE = ("Westmere", "Nehalem", _BASIC_MODEL)
_FLAGS = """
    +ssse3 +sse4.1 +sse4.2 +popcnt +abm +avx +avx2 +bmi1 +bmi2 +f16c +fma +movbe +xsave +xsaveopt +aes
    +pclmulqdq +pcid +spec-ctrl +stibp +ssbd +md-clear +ibpb +amd-ssbd +virt-ssbd
""".split()
"""The flags of x86-64-v3, for encryption, and for mitigating Spectre. One missing flag rules out a whole model, so
hosts of two vendors and emulators share only an old one, although they have most of these. Under emulation, Linux hangs
if it has `xsave` without `xsaveopt`.
"""
_QUERIES = b"""
{"execute": "qmp_capabilities"}
{"execute": "query-machines", "id": "machines"}
{"execute": "query-cpu-definitions", "id": "models"}
{"execute": "query-cpu-model-expansion", "arguments": {"type": "static", "model": {"name": "max"}}, "id": "flags"}
{"execute": "quit"}
"""
_probed: dict[str, frozenset[str]] = {}


async def probe(hypervisor: str) -> frozenset[str]:
    """Return this host's features with a hypervisor. QEMU is asked once in each process. Raises DriverError."""
    if hypervisor not in _probed:
        # The machine type decides which version of a model its plain name stands for.
        options = f"-S -nodefaults -no-user-config -display none -qmp stdio -machine q35 -accel {_accel(hypervisor)}"
        output = await command.run(host.QEMU, *options.split(), stdin=_QUERIES, timeout=60)
        _probed[hypervisor] = frozenset({hypervisor, *_parse(output)})
    return _probed[hypervisor]


def _accel(hypervisor: str) -> str:
    return "kvm" if hypervisor == "kvm" else "tcg"


def _parse(output: bytes) -> list[str]:
    try:
        replies = {reply.get("id"): reply.get("return") for reply in map(msgspec.json.decode, output.splitlines())}
        flags = replies["flags"]["model"]["props"]
        return [
            *(machine["name"] for machine in replies["machines"] if "q35" in machine["name"]),
            *(model["name"] for model in replies["models"] if model.get("unavailable-features") == []),
            *(f"+{name}" for name, value in flags.items() if value is True and not name.startswith("vmx-")),
        ]
    except (KeyError, TypeError, msgspec.DecodeError):
        raise DriverError(f"{host.QEMU} does not list its CPU models. Reinstall qemu-system-x86") from None


def best_cpu(own: Collection[str], others: Iterable[Collection[str]] = ()) -> str:
    """Return the best CPU that this host and the others can offer, as the value of `Layout.cpu`.

    Hosts with another hypervisor are ignored, because a running guest could not move there with any CPU.
    """
    common = set(own).intersection(*(other for other in others if ("kvm" in other) == ("kvm" in own)))
    versions = (re.fullmatch(r"(.+)-v(\d+)", name) for name in common)
    ranked = [
        (-_MODELS.index(match[1]), int(match[2]), match[0]) for match in versions if match and match[1] in _MODELS
    ]
    model = max(ranked)[2] if ranked else _BASIC_MODEL
    flags = [flag for flag in _FLAGS if flag in common]
    if "+xsave" in flags and model.startswith(_BEFORE_XSAVE):
        flags.append("min-level=13")  # Without this CPUID leaf, Linux turns off XSAVE and AVX.
    return ",".join([model, *flags])


def needed(layout: Layout, own: Collection[str]) -> tuple[str, ...]:
    """Return the features of this host that another needs in order to take over a machine's state.

    What `own` does not list is left to the check of the other host's QEMU: the alias of a flag, or a model that works
    only because flags were removed from it.
    """
    names = ("kvm", "emulation", layout.machine, *layout.cpu.split(","))
    return tuple(name for name in names if name in own) if layout.is_migratable else ()


def obstacle(needs: Collection[str], features: Collection[str]) -> str:
    """Return why a host cannot take over a machine, as the rest of a sentence about the host, or "" if it can."""
    missing = [name for name in needs if name not in features]
    if not missing:
        return ""
    if missing[0] in ("kvm", "emulation"):
        cause = "has no KVM" if missing[0] == "kvm" else "has KVM, but the VM has started under emulation"
    elif "q35" in missing[0]:
        cause = f"has a QEMU without the machine type {missing[0]}"
    else:
        cause = f"has a CPU or QEMU without {', '.join(name.removeprefix('+') for name in missing)}"
    return f"{cause}, so it cannot take over the VM's running state (move it with --stateless)"
