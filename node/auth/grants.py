"""What an identity may do. Everything that is not granted is denied."""

from enum import StrEnum

import msgspec


class Entitlement(StrEnum):
    """A kind of action in a project. None implies another. The values complete "may ..." in errors and the manual."""

    VIEW = "view objects"
    EDIT = "create, change and delete objects"
    CHANGE_STATE = "start and stop instances"
    EXEC = "use commands, consoles and logs"
    FILES = "access files"
    SNAPSHOTS = "manage snapshots"
    BACKUPS = "manage and download backups"


class Role(msgspec.Struct, frozen=True):
    """A set of entitlements in the named projects."""

    entitlements: frozenset[Entitlement]
    projects: frozenset[str]


class Grants(msgspec.Struct, frozen=True):
    """The access of an identity: administration of the whole cluster, or the sum of its roles."""

    roles: tuple[Role, ...] = ()
    is_admin: bool = False

    @property
    def projects(self) -> frozenset[str]:
        """The projects that any role names."""
        return frozenset[str]().union(*(role.projects for role in self.roles))

    def allows(self, entitlement: Entitlement, project: str) -> bool:
        """Return whether a kind of action is allowed in a project."""
        return self.is_admin or any(
            project in role.projects and entitlement in role.entitlements for role in self.roles
        )

    def covers(self, other: "Grants") -> bool:
        """Return whether these grants allow everything that `other` allows."""
        if self.is_admin or self == other:
            return True
        return not other.is_admin and all(
            self.allows(entitlement, project)
            for role in other.roles
            for entitlement in role.entitlements
            for project in role.projects
        )

    def within(self, projects: frozenset[str]) -> "Grants":
        """Return the part of these grants that applies to some projects."""
        if self.is_admin:
            return operator_of(projects)
        return Grants(tuple(Role(role.entitlements, role.projects & projects) for role in self.roles))


NO_ACCESS = Grants()
ADMIN = Grants(is_admin=True)
_ALL = frozenset(Entitlement)


def operator_of(projects: frozenset[str]) -> Grants:
    """Return every entitlement in some projects, which is what a restricted certificate has."""
    return Grants((Role(_ALL, projects),))
