"""What a person with an account does in Chromium, from the invitation to the end of the login."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import expect

from tests.harness.accounts import PASSWORD, totp_code
from tests.harness.browser import Ui, chromium
from tests.harness.daemons import Cluster

pytestmark = pytest.mark.slow

NEW_PASSWORD = "lantern orbit fudge 91"


@pytest.fixture
def ui(cluster: Cluster) -> Iterator[Ui]:
    with chromium(cluster) as browser:
        tab = Ui(browser, cluster[1])
        yield tab
        assert [error for error in tab.take_errors() if "status of" not in error and "WebSocket" not in error] == []


def test_administrator_manages_credentials_and_is_asked_before_risky_changes(ui: Ui, cluster: Cluster) -> None:
    ui.load(
        "/" + cluster[1].post("/1.0/auth/invitations", {"name": "ann", "role": "admin"})["path"].removeprefix("/ui/")
    )
    key = ui.field("Key").input_value()
    ui.fill({"Password": PASSWORD, "Repeat the password": PASSWORD, "Code from the app": totp_code(key)})
    ui.button("Save and log in").click()
    ui.see_user("ann")

    ui.choose("Account", "User menu")
    ui.see("This browser")
    assert ui.accessibility_violations() == []
    ui.button("Create codes").click()
    dialog = ui.page.get_by_role("dialog")
    ui.fill({"Current password": PASSWORD, "Current code": totp_code(key, steps_ahead=1)}, dialog)
    dialog.get_by_role("button", name="Create codes").click()
    codes = dialog.get_by_label("Recovery codes", exact=True).input_value().split()
    ui.button("Close").click()
    new = dict.fromkeys(("New password", "Repeat the password"), NEW_PASSWORD)
    ui.confirm("Change password", {"Current password": PASSWORD, "Current code": codes[0]} | new)
    ui.see("9 left")

    ui.go("/certificates")
    ui.button("Trust a client").click()
    ui.fill({"Name": "laptop"}, dialog)
    dialog.get_by_role("button", name="Trust").click()
    question = ui.page.get_by_role("dialog", name="Confirm that it is you")
    ui.fill({"Code": codes[1]}, question)
    assert ui.accessibility_violations() == []
    question.get_by_role("button", name="Confirm").click()
    ui.see("lxc remote add")
    ui.button("Close").click()

    ui.go("/history")
    ui.see("Created trust token laptop")
    expect(ui.page.locator("main")).not_to_contain_text("password:")

    ui.page.evaluate("localStorage.removeItem('lxd-node.active')")  # As if a minute had passed.
    with ui.page.expect_response("**/1.0/logins/current/activity") as report:
        ui.page.keyboard.press("Shift")
    assert report.value.ok

    ui.go("/access/identities")
    ui.choose("Block", "More actions for ann")
    dialog.get_by_role("button", name="Block").click()
    warning = ui.page.get_by_role("dialog", name="You are the last administrator")
    warning.get_by_role("button", name="Cancel").click()
    ui.see("Nothing was changed")
    dialog.get_by_role("button", name="Block").click()
    warning.get_by_role("button", name="Give up my access").click()
    ui.see("Your login has expired or was revoked")
    assert ui.accessibility_violations() == []
