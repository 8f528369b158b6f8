"""The locations of backup targets, and where their secrets go."""

import pytest

from lxdnode.drivers.restic.access import Access, kind_of


@pytest.mark.parametrize(
    ("location", "kind", "repository"),
    [
        ("/mnt/back ups", "directory", "/repository"),
        ("sftp://me@example.net/srv/vault", "sftp", "sftp:target:/srv/vault"),
        ("sftp://me@[2001:db8::1]:2222/~/vault", "sftp", "sftp:target:vault"),
        ("s3:https://example.net/bucket/prefix", "s3", "s3:https://example.net/bucket/prefix"),
        ("rest:http://192.0.2.1:8000/", "rest", "rest:http://192.0.2.1:8000/"),
    ],
)
def test_location_is_translated_for_restic(location: str, kind: str, repository: str) -> None:
    assert kind_of(location) == kind
    assert Access(location, "key", {}, {}, {}).environment()["RESTIC_REPOSITORY"] == repository


@pytest.mark.parametrize(
    "location",
    [
        "",
        "relative/path",
        "/two\nlines",
        "rclone:remote:path",
        "b2:https://example.net/bucket",
        "s3:example.net/bucket",
        "s3:https://example.net/",
        "rest:ftp://example.net/",
        "rest:https://example.net:port/",
        "rest:https://example.net/?s3cret",
        "rest:https://me:s3cret@example.net/",
        "rest:https://me:s3cret/@example.net/",
        "rest:https://me:1234/s3cret@example.net/",
        "s3:https://s3cret@example.net/bucket",
        "sftp:me@example.net:/vault",
        "sftp://example.net/vault",
        "sftp://me@example.net",
        "sftp://me:s3cret@example.net/vault",
        "sftp://me@-oProxyCommand=id/vault",
        "sftp://me%h@example.net/vault",
    ],
)
def test_invalid_location_is_refused_without_quoting_it(location: str) -> None:
    with pytest.raises(ValueError, match="Invalid location") as caught:
        kind_of(location)
    assert "s3cret" not in str(caught.value)


def test_secrets_are_in_no_option_and_are_removed_from_output() -> None:
    access = Access("rest:https://example.net/", "s3cret", {"rest.username": "me", "rest.password": "s3cret/@"}, {}, {})
    url = access.environment()["RESTIC_REPOSITORY"]
    assert url == "rest:https://me:s3cret%2F%40@example.net/"
    assert "s3cret" not in f"{access!r} {access.options()}"
    assert access.without_secrets(f"{url}: s3cret/@, s3cret") == "rest:https://example.net/: (hidden), (hidden)"
