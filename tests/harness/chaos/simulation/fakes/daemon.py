"""The daemon's surroundings: its log, signals and keys, the checks of its host, and the points around its commits."""

import datetime
import logging
import os
import signal
import sys
import traceback
from collections.abc import AsyncIterator, Callable, Collection
from typing import Any, NoReturn

import msgspec
import structlog
import trio
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from lxdnode.drivers import command
from lxdnode.drivers.network import netlink_monitor
from lxdnode.drivers.qemu import features
from lxdnode.node import daemon
from lxdnode.node.diagnostics import checks
from lxdnode.node.machinery import garbage_collector
from lxdnode.node.members import members
from lxdnode.node.networks.repairs import NetworkRepairer
from lxdnode.node.records.failover import REPLICAS, Replica, VolumeRef
from lxdnode.node.state import Node
from lxdnode.node.storage.retirement import Retirement
from lxdnode.node.store.store import Store
from lxdnode.node.tls import keypair
from lxdnode.raft.fsm.transaction import Outcome, Put, Transaction
from tests.harness.chaos.simulation import breakpoints, rules
from tests.harness.chaos.simulation.fakes.patches import Patches, returning, returning_soon
from tests.harness.chaos.simulation.host import Process, current_host
from tests.harness.chaos.simulation.world import world

_HOST_CHECKS = (*checks._FOR_CONTAINERS, "applications", "oci-images", "virtual-machines", "disk-space", "overlays")
"""The checks of `doctor` that look at the real machine."""
_open_store = Store.__init__
_commit = Store._commit
_confirm = Retirement.confirm


def _log(_logger: object, level: str, record: structlog.typing.EventDict) -> NoReturn:
    error = record.pop("exc_info", None)
    text = f"[{level:9}] {record.pop('event')} " + " ".join(f"{key}={value}" for key, value in record.items())
    if error:
        text += "\n" + "".join(traceback.format_exception(sys.exception() if error is True else error))
    print(f"{world.now:.3f} {text}", file=current_host().log)
    world.note(current_host().name, text)
    raise structlog.DropEvent


def _open_and_register_store(store: Store, *arguments: Any) -> None:
    _open_store(store, *arguments)
    Process.current.store = store


async def _commit_between_points(store: Store, change: Transaction, *arguments: Any) -> Outcome:
    await breakpoints.reach(breakpoints.BEFORE_COMMIT, change.request)
    for write in (write for write in change.writes if isinstance(write, Put) and write.table == REPLICAS.name):
        world.offered_copies.update(copy.name for copy in msgspec.msgpack.decode(write.value, type=Replica).copies)
    outcome = await _commit(store, change, *arguments)
    tables = ", ".join(sorted({write.table for write in change.writes}))
    world.note(current_host().name, f"commit: {change.request} ({tables}): {type(outcome).__name__}")
    is_passing = any(
        rules.is_in_passing_phase(store.view(), write.table, write.group, write.name) for write in change.writes
    )
    await breakpoints.reach(breakpoints.IN_PASSING_PHASE if is_passing else breakpoints.AFTER_COMMIT, change.request)
    return outcome


async def _confirm_and_tell(retirement: Retirement, volumes: Collection[VolumeRef]) -> None:
    await _confirm(retirement, volumes)
    for volume in volumes:
        world.confirming(retirement._pools.driver(volume.pool).path(volume.on_host))


async def _on_signal(node: Node, end: Callable[[], None], task_status: trio.TaskStatus[None]) -> None:
    process = Process.current
    task_status.started()
    while not process.received_signal:
        await process.signalled.wait()
    if process.received_signal == signal.SIGPWR:
        node.shutdown_forced.set()
        node.shutdown.set()
    else:
        end()


async def _no_events() -> AsyncIterator[None]:
    await trio.sleep_forever()
    yield


def _generate_keypair(*_arguments: object, **_options: object) -> keypair.KeyPair:
    """Return a key pair that depends only on `os.urandom`. Unlike ECDSA, Ed25519 signs without further randomness."""
    key = Ed25519PrivateKey.from_private_bytes(os.urandom(32))
    name = x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, "linuxcontainers.org")])
    now = datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1).not_valid_before(
        now - datetime.timedelta(days=1)
    )
    certificate = builder.not_valid_after(now + datetime.timedelta(days=3650)).sign(key, None)
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return keypair.KeyPair(certificate.public_bytes(pem).decode(), private.decode())


def install(patches: Patches) -> None:
    logger = structlog.make_filtering_bound_logger(logging.INFO)
    structlog.configure(processors=[_log], wrapper_class=logger, cache_logger_on_first_use=True)
    patches.set(Store, "__init__", _open_and_register_store)
    patches.set(Store, "_commit", _commit_between_points)
    patches.set(Retirement, "confirm", _confirm_and_tell)
    patches.replace(daemon._on_signal, _on_signal)
    patches.replace(keypair.generate, _generate_keypair)
    for function in (daemon._use_private_tmpdir, command.kill_orphans, garbage_collector.freeze_startup_objects):
        patches.replace(function, returning(None))
    patches.replace(garbage_collector.release_free_memory, returning_soon(None))
    patches.replace(netlink_monitor.watch_links, _no_events)
    patches.replace(netlink_monitor.watch_rules, _no_events)
    patches.set(NetworkRepairer, "_check", returning_soon(None))
    patches.replace(features.probe, returning_soon(()))
    patches.replace(members._read_memory, returning(members.Memory(memory_total=8 << 30, memory_available=6 << 30)))
    patches.replace(checks.CHECKS, checks.CHECKS | dict.fromkeys(_HOST_CHECKS, returning_soon([])))
