"""Differential cases for a standalone server that becomes a cluster with one member."""

from tests.compat.oracle.session import Session, case
from tests.harness.daemons import within

CLUSTER = "/1.0/cluster"
MEMBERS = CLUSTER + "/members"


@case("clustering")
def bootstrap(t: Session) -> None:
    t.container("dt-1")  # Right after the bootstrap, LXD 5.0.2 cannot create containers.
    t.GET(CLUSTER)
    t.GET(MEMBERS + "?recursion=1")
    t.PUT(CLUSTER, {"enabled": True})
    t.quiet("PATCH", "/1.0", {"config": {"core.https_address": "127.0.0.1:8443"}})
    t.PUT(CLUSTER, {"enabled": True, "server_name": "m1"})
    t.GET(CLUSTER)
    t.GET(MEMBERS)
    # Until its first heartbeat, LXD reports itself as offline.
    within(60, "m1 is online", lambda: t.quiet("GET", MEMBERS + "/m1").meta["status"] == "Online")
    t.GET(MEMBERS + "/m1")
    t.GET(MEMBERS + "/nosuch")
    t.POST(MEMBERS + "/nosuch", {"server_name": "m3"})
    t.DELETE(MEMBERS + "/nosuch")
    t.GET("/1.0/certificates?recursion=1", mask=[("metadata/*/name", "type")])
    t.GET("/1.0/instances/dt-1")


@case("clustering")
def targets(t: Session) -> None:
    t.POST("/1.0/instances?target=nosuch", {"name": "dt-2", "source": {"type": "none"}})
    t.POST("/1.0/storage-pools?target=m1", {"name": "dt", "driver": "dir"})
    t.POST("/1.0/storage-pools?target=m1", {"name": "dt", "driver": "dir"})
    t.GET("/1.0/storage-pools/dt")
    t.POST("/1.0/storage-pools", {"name": "dt", "driver": "dir"})
    t.GET("/1.0/storage-pools/dt?target=m1")
    t.POST("/1.0/storage-pools/default/volumes/custom?target=m1", {"name": "v1"})
    t.GET("/1.0/storage-pools/default/volumes")
    t.GET("/1.0/storage-pools/default/volumes/custom/v1")
    t.GET("/1.0/storage-pools/default")
    t.POST("/1.0/networks?target=m1", {"name": "dt0"})
    t.GET("/1.0/networks/dt0")
    t.GET("/1.0/resources?target=nosuch")
    t.POST(MEMBERS + "/m1", {"server_name": "m2"})  # LXD 5.0.2 refuses most requests with a target afterwards.
