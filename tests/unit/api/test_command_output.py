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
from lxdnode.node.errors import CommandFailed
from lxdnode.node.offsite_backups import restore_test
from lxdnode.node.offsite_backups.catalog import outcome_after
from lxdnode.node.offsite_backups.coverage import Coverage, Subject
from lxdnode.node.operations.visibility import redact_operation
from lxdnode.node.records.offsite_backups import Outcome, Series, Target
from lxdnode.node.store.tables import View
from lxdnode.raft.fsm.state import State

SECRET = "hunter2"


@pytest.fixture
async def error(monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock) -> CommandFailed:
    session = Mock(run_and_capture=AsyncMock(return_value=(1, f"Bad password:\n{SECRET}")))
    monkeypatch.setattr(restore_test, "ExecSession", Mock(return_value=session))
    monkeypatch.setattr(restore_test, "expand", Mock())
    with pytest.raises(CommandFailed) as raised:
        await restore_test.RestoreTests._run_command(Mock(), "id", "check", 1)
    return raised.value


def failed(error: CommandFailed) -> Coverage:
    subject = Subject("instance", "id", "shop", "db", 0, "@daily")
    series = Series(test=outcome_after(Outcome(), error))
    return Coverage(subject, Target(name="vault"), series, None, "Failed", series.test.error, 0)


@pytest.mark.parametrize(("role", "is_shown"), [("viewer", False), ("operator", True)])
async def test_operation_and_status_hide_it_from_viewers(error: CommandFailed, role: str, is_shown: bool) -> None:
    grants = Grants(in_projects={"shop": ENTITLEMENTS["project"][role].actions})
    caller = Caller(peer=Peer(kind="tls"), identity=Identity.parse("oidc:ann"), grants=grants)
    operation = {"class": "task", "metadata": {"output": error.output}, "resources": None, "err": str(error)}
    status = offsite_backups._render_coverage(View(State()), failed(error), grants, is_admin=True)
    for shown in (str(redact_operation(operation, "shop", "member:1", caller)), status.message):
        assert "status 1" in shown and (SECRET in shown) == is_shown


async def test_warning_omits_it(error: CommandFailed) -> None:
    async def scan(_view: View) -> AsyncIterator[Coverage]:
        yield failed(error)

    context = Mock(view=View(State()))
    context.require_daemon().backups.scan = scan
    [finding] = await check_backups(context)
    assert "status 1" in finding.message and SECRET not in finding.message
    assert finding.code == "restore_test_failed" and "lxd-node backup test" in finding.remedy
