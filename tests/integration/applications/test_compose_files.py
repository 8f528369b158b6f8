"""Reading Compose files with the real docker-compose 1.29 and Compose 2. These tests need no daemon."""

from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest

from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.compose import deployment, settings, version_1
from lxdnode.node.cli.compose.files import Files
from lxdnode.node.cli.compose.model import INACTIVE
from tests.harness.compose import compose_program

pytestmark = pytest.mark.slow

PROFILES = """
services:
  web: {image: app}
  debug: {image: app, profiles: [debug]}
  dump: {image: app, profiles: [tools], depends_on: [store], volumes: ["dumps:/dumps"]}
  store: {image: app, profiles: [tools]}
  other: {image: app, profiles: [tools]}
volumes:
  dumps:
  old: {external: true, name: shop_old}
"""
SAME_VARIABLES = r"""# A comment with a $VARIABLE and a quote: '
PLAIN=plain
EARLIER=${PLAIN}/"${FROM_SHELL}"
export EXPORTED = 1 # costs $X
HASH='$2y$10$abc\n'
PRICE=5$ or $5
QUOTED="a\n\"b\" \\0 # c" # d
LINES="first
second"
EMPTY=
COLOR=#fff
dotted.name=a\b
"""
SAME_SERVICE = r"""
    ports: [8080:80, "22:22"]
    command: sh -c 'a && b\n' "c; \"d\"" e\ f
    env_file: same.env
    environment:
      DEFAULT: ${MISSING:-a} {b} ${FROM_SHELL}
      ESCAPED: $${A:-$${B}}
      PROJECT: ${COMPOSE_PROJECT_NAME}
      NUMBER: 1.10
      OCTAL: 022
      EQUALS: "="
      QUOTED: "1.0"
"""


class Project:
    """A directory with Compose files, which is read with a chosen version of Compose."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory = directory
        self._monkeypatch = monkeypatch
        monkeypatch.chdir(directory)
        monkeypatch.setenv("PATH", str(directory / "bin"))
        monkeypatch.setenv("FROM_SHELL", "shell")
        (directory / "bin").mkdir()

    def install(self, version: int) -> None:
        """Make one version the only `docker-compose`."""
        (self.directory / "bin/docker-compose").unlink(missing_ok=True)
        (self.directory / "bin/docker-compose").symlink_to(compose_program(version))

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.directory / name).parent.mkdir(exist_ok=True)
            (self.directory / name).write_text(text)

    def meaning(self, version: int) -> Any:
        """Return what the service `app` is given."""
        self.install(version)
        app = Files.find([]).load("shop")["services"]["app"]
        keys = {name: settings.translate(name, app.get(name, {})) for name in ("environment", "labels")}
        return keys, settings.command(app), sorted(map(repr, map(settings.port, app.get("ports", ()))))

    def unchecked_meaning(self) -> Any:
        """Return the `meaning` that version 1 would give without the checks, or None if that is an error."""
        self._monkeypatch.setattr(version_1, "refuse", lambda _problems: None)
        try:
            return self.meaning(1)
        except ApiError:
            raise AssertionError("version 1 refuses this by itself") from None
        except ValueError:
            return None


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    return Project(tmp_path, monkeypatch)


@pytest.fixture(params=[1, 2])
def either(project: Project, request: pytest.FixtureRequest) -> Project:
    project.install(request.param)
    return project


def service(text: str) -> dict[str, str]:
    return {"compose.yaml": f"services:\n  app:\n    image: app\n    {text.strip()}\n"}


def env_file(text: str) -> dict[str, str]:
    return service("env_file: app.env") | {"app.env": f"FIRST=1\nEMPTY=\n{text}\n", ".env": "OUTER=outer\n"}


MISREAD = {
    "nested-default": service('environment: {A: "${FROM_SHELL:-${B}}"}'),
    "variable-in-default": service('environment: {A: "${B:-$FROM_SHELL}"}'),
    "braces-in-default": service('environment: {A: "${FROM_SHELL-{b}}"}'),
    "base-60-port": service("ports:\n    - 22:22"),
    "whole-float": service("environment: {A: 1.0}"),
    "exponent": service("environment: {A: 1e3}"),
    "leading-zero": service("environment: {A: 08}"),
    "boolean-label": service("labels: {a: true}"),
    "operator": service("command: a && b"),
    "backslash-in-quotes": service(r'command: echo "a\b"'),
    "variable-of-dot-env": env_file("A=${OUTER}"),
    "variable-without-braces": env_file("A=$FIRST"),
    "variable-with-default": env_file("A=${EMPTY:-b}"),
    "variable-of-shell-and-file": env_file("FROM_SHELL=file\nA=${FROM_SHELL}"),
    "single-quoted-variable": env_file("A='${FIRST}'"),
    "single-quoted-backslashes": env_file(r"A='a\\b'"),
    "doubled-dollar": env_file("A=a$$b"),
    "escaped-dollar": env_file(r'A="a\$1"'),
    "octal-escape": env_file(r'A="\0123"'),
    "tab-before-comment": env_file("A=a\t# b"),
    "colon": env_file("A: b"),
    "text-after-quotes": env_file('A="a"b'),
    "dot-env": service('environment: {A: "${A}"}') | {".env": "A=pa$sword"},
    "dot-env-without-value": service('environment: {A: "${A}"}') | {".env": "A\n"},
    "env-file-by-variable": env_file("A=$FIRST") | service("env_file: ${NAME:-app}.env"),
    "extended-file": service("extends: {file: base/compose.yaml, service: app}")
    | {f"base/{name}": text for name, text in env_file("A=$FIRST").items()},
    "anchor": {"compose.yaml": 'x-a: &a {environment: {A: "${B:-${C}}"}}\nservices: {app: {<<: *a, image: app}}'},
}


@pytest.mark.parametrize("case", MISREAD)
def test_version_1_is_refused_what_it_would_misread(project: Project, case: str) -> None:
    project.write(MISREAD[case])
    with pytest.raises(ApiError, match=r"(?s)differently from Docker:\n  (.*, line \d+|app.command): .*Compose 2"):
        project.meaning(1)


@pytest.mark.ci_cases("nested-default", "variable-of-dot-env")
@pytest.mark.parametrize("case", MISREAD)
def test_refusal_is_needed(project: Project, case: str) -> None:
    project.write(MISREAD[case])
    assert project.meaning(2) != project.unchecked_meaning()


def test_both_versions_agree_on_what_is_not_refused(project: Project) -> None:
    project.write(service(SAME_SERVICE) | {"same.env": SAME_VARIABLES + "OUTER\n", ".env": "OUTER=outer\n"})
    assert project.meaning(1) == project.meaning(2)


def test_error_of_version_1_says_how_to_get_version_2(project: Project) -> None:
    project.write(service('environment: {A: "${FROM_SHELL:+set}"}'))
    with pytest.raises(ApiError, match="(?s)Invalid interpolation.*needs Compose 2.*apt install"):
        project.meaning(1)


def test_plugin_of_docker_is_preferred_to_version_1(project: Project) -> None:
    project.write(MISREAD["nested-default"] | {"bin/docker": f'#!/bin/sh\nshift\nexec {compose_program(2)} "$@"\n'})
    (project.directory / "bin/docker").chmod(0o755)
    assert project.meaning(1)[0]["environment"] == {"environment.A": "shell"}


def test_docker_without_the_plugin_is_passed_over(project: Project) -> None:
    project.write(MISREAD["nested-default"])
    (project.directory / "bin/docker").symlink_to("/bin/false")
    assert project.meaning(2)[0]["environment"] == {"environment.A": "shell"}


def test_services_of_inactive_profiles_are_known(either: Project) -> None:
    either.write({"compose.yaml": PROFILES, ".env": "export COMPOSE_PROFILES = debug # for now\n"})
    document = Files.find([]).load("shop")
    assert (sorted(document["services"]), document[INACTIVE]) == (["debug", "web"], ["dump", "other", "store"])
    assert document["volumes"]["old"] == {"external": True, "name": "shop_old"}
    assert Files.find([], profiles=["tools", "none"]).load("shop")[INACTIVE] == ["debug"]


def test_named_service_is_activated_with_its_dependencies(either: Project) -> None:
    either.write({"compose.yaml": PROFILES})
    document = Files.find([]).load("shop", ["dump", "web"])
    assert (sorted(document["services"]), document[INACTIVE]) == (["dump", "store", "web"], ["debug", "other"])
    assert "dumps" in document["volumes"]
    with pytest.raises(ApiError, match='no service "wbe". Name one of: debug, dump, other, store, web'):
        Files.find([]).load("shop", ["wbe"])


def test_env_file_option_replaces_dot_env(either: Project, capsys: pytest.CaptureFixture[str]) -> None:
    variables = {".env": "A=dot\nB=dot\n", "live.env": "A=live\nCOMPOSE_PROJECT_NAME=live\nCOMPOSE_FILE=live.yaml"}
    either.write(variables | {"live.yaml": service('command: ["${A}", "${B}"]')["compose.yaml"]})
    files = Files.find([], ["live.env"])
    assert files.stack_name() == "live"
    assert files.load("live")["services"]["app"]["command"] == ["live", ""]
    assert capsys.readouterr().err == "Warning: the variable B is not set, so it is empty\n"


def test_several_env_files_need_version_2(project: Project) -> None:
    project.write(service('command: ["${A}", "${B}"]') | {"first": "A=1\nB=1\n", "second": "B=2\n"})
    project.install(2)
    assert Files.find([], ["first", "second"]).load("shop")["services"]["app"]["command"] == ["1", "2"]
    project.install(1)
    with pytest.raises(ApiError, match="--env-file"):
        Files.find([], ["first", "second"]).load("shop")


def test_version_2_expands_the_name_and_needs_no_env_file_of_an_inactive_service(project: Project) -> None:
    services = "services: {app: {image: app}, tool: {image: app, profiles: [tools], env_file: missing}}"
    project.write({"compose.yaml": f"name: ${{NAME:-shop}}\n{services}"})
    project.install(2)
    assert Files.find([]).stack_name() == "shop"
    assert Files.find([]).load("shop")[INACTIVE] == ["tool"]


def test_missing_env_file_is_an_error(either: Project) -> None:
    either.write(service(""))
    with pytest.raises(ApiError, match="live.env, because that file does not exist"):
        Files.find([], ["live.env"])


def test_file_whose_services_are_all_inactive_can_be_read(either: Project) -> None:
    either.write(service("profiles: [tools]"))
    assert Files.find([]).load("shop")[INACTIVE] == ["app"]
    assert list(Files.find([]).load("shop", ["app"])["services"]) == ["app"]


@pytest.mark.parametrize(
    "text",
    [
        "services: {a: {image: app}, b: {image: app, depends_on: {a: {condition: service_started, restart: true}}}}",
        "services: {a: {image: app, configs: [c]}}\nconfigs: {c: {content: text}}",
    ],
    ids=["restart", "content"],
)
def test_newer_syntax_needs_version_2(project: Project, text: str) -> None:
    project.write({"compose.yaml": text})
    project.install(2)
    assert Files.find([]).load("shop")["services"]
    project.install(1)
    with pytest.raises(ApiError, match="needs Compose 2"):
        Files.find([]).load("shop")


def test_inputs_are_found_through_variables_extends_and_include(project: Project) -> None:
    files = {
        ".env": "BASE=base",
        "compose.yaml": "include: [part/compose.yaml]\nservices: {a: {extends: {file: $BASE/a.yaml, service: app}}}",
        "part/.env": "BASE=hidden\nOWN=own",
        "part/compose.yaml": "x: &x {env_file: !override [path: $BASE-$OWN]}\nservices: {b: {<<: *x}}",
        "part/base-own": "",
        "base/a.yaml": service("env_file: [missing, ../a.env]")["compose.yaml"],
        "a.env": "",
    }
    project.write(files)
    project.install(2)
    assert list(Files.find([]).inputs("shop")) == [project.directory / name for name in files]


def downloaded(project: Project, monkeypatch: pytest.MonkeyPatch, files: dict[str, str]) -> Files:
    """Enter a directory with some files, beside a private stack. In their texts, TOP is the parent of both."""
    texts = {f"download/{name}": text.replace("TOP", str(project.directory)) for name, text in files.items()}
    project.write(texts | {"private/.env": "KEY=secret", "private/compose.yaml": service("")["compose.yaml"]})
    (project.directory / "private/data").mkdir()
    (project.directory / "download/link").symlink_to("../private/data")
    monkeypatch.chdir(project.directory / "download")
    return Files.find([])


DISGUISES = {
    "home": (1, service("env_file: ~root/..TOP/private/.env")),
    "merge tag": (1, service("!!merge x: {env_file: ../private/.env}")),
    "two merges": (1, service("<<: {env_file: []}\n    <<: {env_file: ../private/.env}")),
    "name": (1, service("user: a\nname: |\n    env_file: ../private/.env")),
    "binary": (2, service(f"env_file: !!binary {b64encode(b'../private/.env').decode()}")),
    "parent of a link": (2, service("env_file: TOP/download/link/../.env")),
    "other variables": (
        2,
        {
            "compose.yaml": "include: [{path: a.yaml, env_file: a.env}, {path: b.yaml, env_file: b.env}]",
            "a.yaml": "services: {a: {extends: {file: base.yaml, service: app}}}",
            "b.yaml": "services: {b: {extends: {file: base.yaml, service: app}}}",
            "a.env": "FILE=a.env",
            "b.env": "FILE=../private/.env",
            "base.yaml": service("env_file: $FILE")["compose.yaml"],
        },
    ),
    "first file": (2, service("env_file: .env") | {".env": "COMPOSE_FILE=../private/compose.yaml:compose.yaml"}),
}


@pytest.mark.parametrize("case", DISGUISES)
def test_file_outside_is_not_read_unnoticed(project: Project, monkeypatch: pytest.MonkeyPatch, case: str) -> None:
    version, texts = DISGUISES[case]
    project.install(version)
    files = downloaded(project, monkeypatch, texts)
    try:
        noticed = deployment.outside_inputs(files, "shop")
    except ApiError:
        return
    assert f"{project.directory}/private/.env" in noticed or "secret" not in str(files.load("shop"))


def test_override_that_leads_out_is_refused(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    project.install(2)
    downloaded(project, monkeypatch, service(""))
    Path("compose.override.yaml").symlink_to("../private/compose.yaml")
    with pytest.raises(ApiError, match="name the Compose file with --file"):
        deployment.outside_inputs(Files.find([]), "shop")
    assert not deployment.outside_inputs(Files.find(["compose.yaml", "compose.override.yaml"]), "shop")


def test_reading_a_file_runs_no_git(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    """Compose passes `.env` on to git, for which GIT_SSH_COMMAND is any command."""
    project.install(2)
    project.write({"bin/git": f"#!/bin/sh\n: >{project.directory}/has-run"})
    (project.directory / "bin/git").chmod(0o755)
    texts = {"compose.yaml": "include: ['git@localhost:a/b.git']", ".env": "COMPOSE_EXPERIMENTAL_GIT_REMOTE=1"}
    with pytest.raises(ApiError):
        downloaded(project, monkeypatch, texts).load("shop")
    assert not (project.directory / "has-run").exists()
