"""Debian's Docker in an unprivileged container, as doc/coming-from-docker.md describes it.

The guest image takes 450 MB and needs mmdebstrap, so the test runs only in scripts/release-check.
"""

import pytest

from tests.harness.daemons import Daemon, within
from tests.harness.debian import debian_with_docker

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.release,
]
KEYS = ("security.nesting", "security.syscalls.intercept.mknod", "security.syscalls.intercept.setxattr")
_BUILD = """
set -e
mkdir /root/image && cd /root/image && cp /bin/busybox .
cat >Dockerfile <<EOF
FROM scratch
COPY busybox /bin/
RUN ["/bin/busybox", "--install", "/bin"]
RUN mkdir /www && touch /www/old
RUN rm -r /www && mkdir /www && echo hello >/www/index.html
EOF
docker build -t site .
docker save site >site.tar && docker rmi site && docker load <site.tar
docker run -d -p 8080:80 site httpd -f -h /www
"""


def test_docker_builds_and_runs_an_image(server: Daemon) -> None:
    def shell(script: str) -> str:
        return server.lxc("exec", "-T", "guest", "--", "sh", "-c", script).stdout.decode().strip()

    server.lxc("image", "import", str(debian_with_docker()), "--alias=docker")
    server.lxc("launch", "docker", "guest", *(f"--config={key}=true" for key in KEYS))
    try:
        within(120, "Docker is ready", lambda: shell("systemctl is-active docker || true") == "active")
        assert shell("docker info --format '{{.Driver}}'") == "overlay2"
        shell(_BUILD)
        assert shell("docker run --rm site ls /www") == "index.html"
        within(60, "the published port answers", lambda: shell("busybox wget -qO- 127.0.0.1:8080 || true") == "hello")
    finally:
        server.lxc("delete", "--force", "guest")
