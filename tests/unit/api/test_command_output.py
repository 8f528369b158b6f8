"""The output of a failed restore test reaches only those who could have run its command."""

from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock

import pytest
import trio.testing

from lxdnode.api.routes import offsite_backups
from lxdnode.node.auth.entitlements import ENTITLEMENTS
from lxdnode.node.auth.grants import Grants
from lxdnode.node.auth.identity import Caller, Identity, Peer
from lxdnode.node.diagnostics.backup_checks import check_backups
from lxdnode.node.errors import NodeError
from lxdnode.node.offsite_backups import restore_test
from lxdnode.node.offsite_backups.coverage import Coverage
from lxdnode.node.operations.visibility import redact_operation
from lxdnode.node.store.tables import View
from lxdnode.raft.fsm.state import State

SECRET = "hunter2"


@pytest.fixture
async def error(monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock) -> str:
    session = Mock(run_and_capture=AsyncMock(return_value=(1, f"Bad password:\n{SECRET}")))
    monkeypatch.setattr(restore_test, "ExecSession", Mock(return_value=session))
    monkeypatch.setattr(restore_test, "expand", Mock())
    with pytest.raises(NodeError) as raised:
        await restore_test.RestoreTests._run_command(Mock(), "id", "check", 1)
    return str(raised.value)


def failed(message: str) -> Coverage:
    subject = Mock(project="shop", member=0, label="db", uncovered=(), group={})
    state = Mock(subject=subject, state="Failed", message=message, last=None, due=0)
    state.series.test.succeeded_at = 0
    state.target.name = "vault"
    return state


@pytest.mark.parametrize(("role", "is_shown"), [("viewer", False), ("operator", True)])
async def test_operation_and_status_hide_it_from_viewers(error: str, role: str, is_shown: bool) -> None:
    grants = Grants(in_projects={"shop": ENTITLEMENTS["project"][role].actions})
    caller = Caller(peer=Peer(kind="tls"), identity=Identity.parse("oidc:ann"), grants=grants)
    operation = {"class": "task", "metadata": None, "resources": None, "err": error}
    shown = redact_operation(operation, "shop", "member:1", caller)["err"]
    assert "status 1" in shown and (SECRET in shown) == is_shown
    assert offsite_backups._render_coverage(View(State()), failed(error), grants).message == shown


async def test_warning_omits_it(error: str) -> None:
    async def scan(_view: View) -> AsyncIterator[Coverage]:
        yield failed(error)

    context = Mock(view=View(State()))
    context.require_daemon().backups.scan = scan
    [finding] = await check_backups(context)
    assert "status 1" in finding.message and SECRET not in finding.message
