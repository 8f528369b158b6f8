"""The volumes that the storage driver tests create."""

from lxdnode.drivers.storage.base import Kind, Volume

C1 = Volume(Kind.CONTAINER, "c1")
C2 = Volume(Kind.CONTAINER, "c2")
SNAPSHOT = Volume(Kind.SNAPSHOT, "c1/before")
CUSTOM = Volume(Kind.CUSTOM, "data")
