"""Drive the web UI with Playwright and Debian's Chromium."""

import json
import os
import re
import shlex
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

from playwright.sync_api import Browser, ConsoleMessage, Locator, Page, expect, sync_playwright

from tests.harness.daemons import Cluster, Daemon, scaled_timeout, within
from tests.harness.namespaces import run

WEB = Path(__file__).parents[2] / "api" / "web"
LAPTOP, PHONE = (1280, 800), (390, 760)
THEMES: tuple[Literal["light", "dark"], ...] = ("light", "dark")
_AXE = WEB / "node_modules" / "axe-core" / "axe.min.js"
_RUN_AXE = """async () => (await axe.run({resultTypes: ["violations"]})).violations
    .flatMap((rule) => rule.nodes.map((node) => `${rule.id}: ${node.html}: ${node.failureSummary}`))"""
_IS_RENDERED = """() => location.pathname === `/ui${document.querySelector("main:has(h1)")?.dataset.path}`"""
_GO = """(url) => { history.pushState(null, "", url); dispatchEvent(new PopStateEvent("popstate")); }"""


@contextmanager
def chromium(cluster: Cluster, key_pair: Path | None = None) -> Iterator[Browser]:
    """Run Chromium on a host of its own on the cluster's switch.

    Chromium aborts its requests whenever an interface or an address of its host changes, as they do on a member.

    Args:
        key_pair: The path, without .crt and .key, of a client certificate that the browser presents.
    """
    assert (WEB / "dist" / "index.html").exists(), "The web UI is not built: run scripts/build-ui"
    program = shutil.which("chromium")
    assert program, "Chromium is not installed: run scripts/test, or install the package chromium"
    host = cluster.switch.up(len(cluster.members) + 1)[-1]
    run("ip", "-n", host.namespace, "link", "set", "eth0", "addrgenmode", "none", check=False)
    run("ip", "-n", host.namespace, "-6", "address", "flush", "dev", "eth0", check=False)
    with tempfile.TemporaryDirectory() as directory, sync_playwright() as playwright:
        wrapper = Path(directory, "chromium")
        prefix = _install_certificate(Path(directory), key_pair) if key_pair else []
        wrapper.write_text(f'#!/bin/sh\nexec {shlex.join([*host.enter, *prefix, program])} "$@"\n')
        wrapper.chmod(0o755)
        browser = playwright.chromium.launch(
            executable_path=wrapper, args=["--no-proxy-server", "--disable-gpu"], env={**os.environ, "HOME": directory}
        )
        try:
            yield browser
        finally:
            browser.close()


def _install_certificate(home: Path, pair: Path) -> list[str]:
    """Import a key pair into Chromium's store. Return a command prefix under which it is chosen without a dialog."""
    store = home / ".pki/nssdb"
    policies = home / "etc/policies/managed"
    for directory in (store, policies):
        directory.mkdir(parents=True)
    bundle = str(home / "client.p12")
    run("openssl", "pkcs12", "-export", f"-in={pair}.crt", f"-inkey={pair}.key", f"-out={bundle}", "-passout=pass:")
    run("certutil", "-N", "-d", f"sql:{store}", "--empty-password")
    run("pk12util", "-i", bundle, "-d", f"sql:{store}", "-W", "")
    rule = json.dumps({"pattern": "*", "filter": {}})
    (policies / "certificate.json").write_text(json.dumps({"AutoSelectCertificateForUrls": [rule]}))
    return ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/chromium && exec "$@"', str(home / "etc")]


class Ui:
    """A browser tab with its own storage, on the web UI of one member.

    Attributes:
        errors: The errors on the browser's console, which include failed requests and violations of the Content
            Security Policy, and uncaught exceptions.
        requests: The method and the path of each request to the API.
    """

    def __init__(self, browser: Browser, member: Daemon) -> None:
        self.origin = f"https://{member.address}"
        self.errors: list[str] = []
        self.requests: list[str] = []
        self.page: Page = browser.new_page(ignore_https_errors=True, reduced_motion="reduce", locale="en-US")
        self.resize(LAPTOP)
        timeout = 1000 * scaled_timeout(60)
        self.page.set_default_timeout(timeout)
        expect.set_options(timeout=timeout)
        self.page.on("console", self._on_console)
        self.page.on("pageerror", lambda error: self.errors.append(f"uncaught: {error}"))
        self.page.on("request", lambda request: self._on_request(request.method, request.url))

    def _on_console(self, message: ConsoleMessage) -> None:
        if message.type == "error":
            self.errors.append(f"{message.text} {message.location['url']}")

    def _on_request(self, method: str, url: str) -> None:
        if not url.startswith((f"{self.origin}/ui/", "blob:")):
            self.requests.append(f"{method} {url.removeprefix(self.origin)}")

    def resize(self, size: tuple[int, int]) -> None:
        self.page.set_viewport_size({"width": size[0], "height": size[1]})

    def log_in(self, path: str) -> None:
        """Open the `path` of a login link, and wait for the first page."""
        self.page.goto(self.origin + path)
        expect(self.page.get_by_role("button", name="User menu")).to_be_attached()
        self._wait_for_page()  # The redirect to that page would undo an earlier navigation.

    def load(self, path: str) -> None:
        """Load the page at a path below /ui, as from a bookmark."""
        self.page.goto(f"{self.origin}/ui{path}")

    def go(self, path: str) -> None:
        """Show the page at a path below /ui without loading the scripts again, and wait for its data."""
        self.page.evaluate(_GO, f"/ui{path}")
        self._wait_for_page()
        expect(self.page.locator(".skeleton")).to_have_count(0)

    def follow(self, link: str | Locator) -> None:
        """Click a link, and wait for its page. After a plain click, locators may still match the previous page."""
        (self.link(link) if isinstance(link, str) else link).click()
        self._wait_for_page()

    def _wait_for_page(self) -> None:
        within(60, "the page of the current address is shown", lambda: self.page.evaluate(_IS_RENDERED))

    def button(self, name: str) -> Locator:
        return self.page.get_by_role("button", name=name, exact=True)

    def _content(self) -> Locator:
        """Return the open dialog, or else the page without its frame. A dialog hides the page from screen readers."""
        return self.page.get_by_role("dialog").or_(self.page.get_by_role("main"))

    def choose(self, item: str, menu: str = "More actions") -> None:
        """Open the menu whose button has `menu` in its name, and select an item."""
        self.page.get_by_role("button", name=menu).click()
        self.page.get_by_role("menuitem", name=item, exact=True).click()

    def link(self, name: str) -> Locator:
        return self._content().get_by_role("link", name=name, exact=True)

    def field(self, label: str) -> Locator:
        return self._content().get_by_label(label, exact=True)

    def see(self, text: str) -> None:
        """Wait until the page shows a text."""
        expect(self.page.locator("body")).to_contain_text(text)

    def see_user(self, name: str) -> None:
        """Wait until the page shows that it is logged in with this name."""
        expect(self.button(f"User menu of {name}")).to_be_visible()

    def fill(self, fields: dict[str, str], parent: Locator | None = None) -> None:
        """Set inputs and selections by their labels."""
        for label, value in fields.items():
            field = parent.get_by_label(label, exact=True) if parent else self.field(label)
            if field.evaluate("(element) => element.tagName") == "SELECT":
                field.select_option(value)
            else:
                field.fill(value)

    def confirm(self, button: str, fields: dict[str, str] | None = None, menu: str = "") -> str:
        """Click a button or an item of `menu`, submit its dialog, wait for the success, and return its title."""
        if menu:
            self.choose(button, menu)
        else:
            self.button(button).click()
        dialog = self.page.get_by_role("dialog")
        title = dialog.get_by_role("heading").inner_text()
        self.fill(fields or {}, dialog)
        dialog.get_by_role("button").last.click()
        expect(dialog.filter(has_not=self.page.get_by_role("alert"))).to_have_count(0)
        assert not dialog.all_inner_texts(), dialog.get_by_role("alert").all_inner_texts()
        return title

    def save(self) -> None:
        """Save the editor's changes, and wait for the success."""
        self.button("Save").click()
        expect(self.button("Discard changes")).to_be_disabled()

    def take_errors(self, *expected: str) -> list[str]:
        """Return and forget the errors so far, except those that match one of the regular expressions."""
        errors, self.errors = self.errors, []
        return [error for error in errors if not any(re.search(pattern, error) for pattern in expected)]

    def accessibility_violations(self) -> list[str]:
        """Return the violations that axe finds on the current page, in each theme."""
        assert _AXE.exists(), "axe-core is not installed: run scripts/build-ui"
        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(_AXE.read_text())
        violations = []
        for theme in THEMES:
            self.page.emulate_media(color_scheme=theme)
            violations += [f"{self.page.url}, {theme}: {text}" for text in self.page.evaluate(_RUN_AXE)]
        return violations


def page_paths(member: Daemon, instance: str, volume: str) -> list[str]:
    """Return a path for each page of the UI.

    The cluster needs an image, a certificate, `lxdbr0`, a stack `shop` and these objects.
    """
    image, certificate = (member.get(f"/1.0/{kind}")[0].removeprefix("/1.0") for kind in ("images", "certificates"))
    tabs = ("", "/terminal", "/console", "/logs", "/snapshots", "/backups", "/devices", "/configuration", "/history")
    return [
        *("/home", "/settings/keys", "/manual/failover"),
        *("/cluster", f"/cluster/{member.name}", f"/cluster/{member.name}/settings", "/risks", "/instances", "/launch"),
        *("/stacks/shop", "/stacks/shop/logs", "/stacks/shop/backups"),
        *(f"/instances/{instance}{tab}" for tab in tabs),
        f"/instances/{instance}/files",
        *("/images", image, "/profiles", "/profiles/default", "/profiles/default/used-by"),
        *("/networks", "/networks/lxdbr0", "/pools", "/pools/default"),
        *("/networks/lxdbr0/forwards", "/acls", "/addresses", "/placement-groups", "/trash"),
        *("/volumes", f"/volumes/default/{member.name}/{volume}", "/projects", "/projects/default"),
        *("/backups", "/backups/stored", "/backup-targets"),
        *("/account", "/access", "/access/identities", "/access/groups", "/access/mappings"),
        certificate.replace("certificates", "identities/tls"),
        *("/certificates", certificate, "/operations", "/notifications", "/history", "/settings", "/no-such-page"),
    ]
