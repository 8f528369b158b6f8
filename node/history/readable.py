"""Rewrite history entries for administrators: names instead of IDs, no index records, and a summary of the request."""

import re
from typing import Any
from urllib.parse import unquote

import msgspec

from lxdnode.node.history.edits import describe, name_of
from lxdnode.node.history.queries import HistoryItem, RecordChange
from lxdnode.node.records.auth import CREDENTIALS, GROUPS, IDENTITIES, LOGINS, OIDC, PASSWORD
from lxdnode.node.records.certificates import CERTIFICATES, JOIN_TOKENS, TOKENS
from lxdnode.node.records.instances import BACKUPS, INSTANCE_ALIASES, INSTANCES, SNAPSHOTS, STATUS
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.networks import ALIAS_OWNERS, PORT_BACKLOG, PORT_CURSORS, PORT_INDEX
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import PROJECTS, project_of_url
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.store.tables import CLAIMS, DEFAULT_PROJECT, NAMES, REFS, View

_INDEX_TABLES = (NAMES, REFS, CLAIMS, ALIAS_OWNERS, INSTANCE_ALIASES, PORT_BACKLOG, PORT_CURSORS, PORT_INDEX)
_INDEXES = tuple(f"{table.name}/" for table in _INDEX_TABLES)
_REVERT = re.compile(r" \(revert of [0-9.]+\)$")
_COLLECTIONS = re.compile(
    r"^/1\.0(/cluster/\w+|/auth/[\w-]+|/images/aliases|/[\w-]+)?/?|(?<=/)(snapshots|backups|volumes/custom|forwards)/"
)
"""Matches the parts of an object's URL that are not names."""
_SENTENCES = {
    "config-updated": "Updated server configuration",
    "login-created": "Created a login link",
    "login-redeemed": "Logged in with a link",
    "login-deleted": "Ended a login",
    "cluster-token-created": "Created a join token",
    "instance-shutdown": "Shut down instance {}",
    "cluster-enabled": "Enabled clustering",
    "instance-failed-over": "Instance {} failed over",
    "instance-image-update-failed": "Failed to update the image of instance {}",
    "instance-ready": "Instance {} became ready",
    "instance-healthy": "Instance {} became healthy",
    "instance-unhealthy": "Instance {} became unhealthy",
    "offsite-backup-created": "Created off-site backup {}",
}
"""The words for the events that do not read well as "Verb noun name"."""
_REQUEST = re.compile(r"(POST|PUT|PATCH|DELETE) /")


def rewrite(view: View, entry: HistoryItem) -> HistoryItem:
    """Return an entry in its readable form. Objects that have been deleted since may keep their IDs."""
    changes = [change for change in entry.changes if not change.key.startswith(_INDEXES)]
    revert = _REVERT.search(entry.request)
    return msgspec.structs.replace(
        entry,
        request=_summary(view, entry, changes) + (revert[0] if revert else ""),
        changes=[
            RecordChange(_label(view, change), _with_names(view, change.before), _with_names(view, change.after))
            for change in changes
        ],
    )


def _summary(view: View, entry: HistoryItem, changes: list[RecordChange]) -> str:
    subject = next(filter(None, (_subject(view, change) for change in changes)), "")
    if entry.revertible:
        return f"Updated {subject}"
    actions = [event["action"] for event in entry.events]
    if entry.request == "login" and "login-created" in actions:
        return "Logged in"
    if entry.request.startswith("POST /1.0/auth/invitations"):
        account = next((_subject(view, change) for change in changes if change.key.startswith(CREDENTIALS.name)), None)
        return f"Created an invitation for {(account or '').removeprefix('credentials of ')}"
    if actions in (["network-updated"], ["storage-pool-updated"]):  # The change itself is an earlier entry.
        return f"Finished updating {subject}"
    if actions:
        related = f", with {len(actions) - 1} related change{'s' if actions[2:] else ''}" if actions[1:] else ""
        return _event(view, _main_event(entry.events), changes) + related
    request = _REVERT.sub("", entry.request)
    if subject and _REQUEST.match(request):
        change = next(change for change in changes if _subject(view, change))
        return f"{'Created' if change.before is None else 'Deleted' if change.after is None else 'Updated'} {subject}"
    is_named = not subject or subject.split()[-1] in request.split()
    return request[:1].upper() + request[1:] + ("" if is_named else f" ({subject})")


def _main_event(events: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the first event, or the event of its object's parent: an instance is deleted after its snapshots."""
    parent = events[0]["source"].partition("?")[0].rsplit("/", 2)[0]
    return next((event for event in events if event["source"].partition("?")[0] == parent != "/1.0"), events[0])


def _event(view: View, event: dict[str, Any], changes: list[RecordChange]) -> str:
    """Describe a lifecycle event, for example as `Created instance snapshot web/monday`."""
    noun, _, verb = event["action"].rpartition("-")
    path, project = event["source"].partition("?")[0], project_of_url(event["source"])
    key = path.removeprefix("/1.0/auth/")
    if noun == "identity" and (change := next((candidate for candidate in changes if candidate.key == key), None)):
        return f"{verb.capitalize()} {_subject(view, change)}"
    name = re.sub(r"\b([0-9a-f]{12})[0-9a-f]{52}\b", r"\1", unquote(_COLLECTIONS.sub("", path)))
    place = "" if project == DEFAULT_PROJECT or noun == "project" else f" in project {project}"
    if event["action"] in _SENTENCES:
        return _SENTENCES[event["action"]].format(name) + place
    return f"{verb.capitalize()} {noun.replace('-', ' ')} {name}".rstrip() + place


def _subject(view: View, change: RecordChange) -> str | None:
    """Return the type and name of the object that a record belongs to, or None if it is not known."""
    table, group, id = change.key.split("/", 2)
    record = next((side for side in (change.after, change.before) if isinstance(side, dict)), {})
    if table == STATUS.name:
        return f"instance {name_of(view, INSTANCES.name, id) or id}"
    if table in (SNAPSHOTS.name, BACKUPS.name):
        return f"{table.removesuffix('s')} {name_of(view, INSTANCES.name, group) or group}/{record.get('name', id)}"
    if table == CREDENTIALS.name:
        account = view.get(IDENTITIES, id, PASSWORD)
        return f"credentials of {account.name if account else id}"
    if table == IDENTITIES.name and group == OIDC:
        return f"identity {record.get('email') or record.get('name') or record.get('subject', id)}"
    if table == IDENTITIES.name:
        return f"identity {record.get('name') or name_of(view, CERTIFICATES.name, id) or id[:12]}"
    if table in (TOKENS.name, JOIN_TOKENS.name):
        return f"{'trust' if table == TOKENS.name else 'join'} token {record.get('name', '')}".rstrip()
    if table == MEMBERS.name:
        return f"cluster member {record.get('name', id)}"
    return describe(view, (table, group, id), record or {"name": name_of(view, table, id)})


def _label(view: View, change: RecordChange) -> str:
    table, _group, id = change.key.split("/", 2)
    if table == SETTINGS.name:
        return f"setting {id}"
    if table == LOGINS.name:
        return "login"
    subject = _subject(view, change) or change.key
    return f"state of {subject}" if table == STATUS.name else subject


def _with_names(view: View, record: Any) -> Any:
    if not isinstance(record, dict):
        return record
    named = dict(record)
    for field in ("author", "issuer"):
        kind, _, id = str(record.get(field)).partition(":")
        if kind == PASSWORD and (account := view.get(IDENTITIES, id, PASSWORD)):
            named[field] = account.name
    for table in (PROFILES.name, PROJECTS.name):  # Lists of IDs are named after their table.
        if isinstance(record.get(table), list):
            named[table] = [name_of(view, table, id) or id for id in record[table]]
    if isinstance(record.get("groups"), list):
        named["groups"] = [name_of(view, GROUPS.name, id) or id for id in record["groups"]]
    if isinstance(record.get("member"), int):
        named["member"] = name_of(view, MEMBERS.name, str(record["member"])) or record["member"]
    if isinstance(record.get("parts"), dict):
        named["parts"] = {name_of(view, MEMBERS.name, id) or id: part for id, part in record["parts"].items()}
    return named
