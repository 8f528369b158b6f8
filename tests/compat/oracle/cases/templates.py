"""Differential cases for template rendering."""

from tests.compat.oracle.session import Session, case

INSTANCES = "/1.0/instances"
METADATA = INSTANCES + "/dt-1/metadata"
CONFIG = {
    "user.words": "<a & b>",
    "user.lines": "one\ntwo\n\n",
    "user.empty": "",
    "user.number": "7",
    "user.CASE": "MiXed",
}
PROPERTIES = {"default": "the default", "other": "x", "copy": "of a dict", "zero": "0"}
TEXTS = [
    "{{ container.name }} {{ container.architecture }} {{ container.privileged }} {{ container.ephemeral }}",
    "{{ trigger }} {{ path }} {{ properties.default }} {{ properties.copy }} {{ devices.root.type }}",
    '{{ config_get("user.words", "") }}|{{ config_get("user.lines", "") }}|',
    '{{ config_get("user.none", properties.default) }}|{{ config_get("user.none", properties.missing) }}|',
    "{{ no.such.thing }}|{{ nothing }}|",
    '{% if config_get("user.number", "") == "7" %}seven{% else %}other{% endif %}',
    '{% if properties.other == "x" and not properties.missing %}yes{% elif properties.zero %}zero{% endif %}',
    '{% if properties.other == "x" && properties.default != "" || false %}yes{% endif %}',
    "{% if !properties.missing %}no{% endif %}",
    '{% if "a" in properties.default %}in{% endif %}{% if properties.zero %}truth{% endif %}',
    "{% for name in devices %}[{{ name }}]{% endfor %}",
    "{% for key, value in devices %}{{ key }}={{ value.type }};{% endfor %}",
    "{% for key, value in devices %}{{ forloop.Counter }}{% if forloop.Last %}.{% endif %}{% empty %}none{% endfor %}",
    "{% for key in 'cab' reversed %}{{ key }};{% endfor %}{% for key in properties sorted %}{{ key }};{% endfor %}",
    "{% for x in nothing %}{{ x }}{% empty %}none{% endfor %}",
    '{% set greeting = "hello" %}{{ greeting }} {{ greeting|upper }} {{ greeting|capfirst }} {{ greeting|length }}',
    '{% with a="b" %}{{ a }}{% endwith %}|{{ a }}|{% with "b" as a %}{{ a }}{% endwith %}',
    '{{ properties.missing|default:"d" }}|{{ config_get("user.empty", "")|default:"d" }}',
    '{{ properties.other|default:"d" }}',
    '{{ config_get("user.CASE", "")|lower }} {{ config_get("user.CASE", "")|upper }} {{ "some words here"|title }}',
    '{{ "a,b,c"|split:","|join:"-" }} {{ "a,b,c"|split:","|first }} {{ "a,b,c"|split:","|last }} {{ "a b"|cut:" " }}',
    '{{ "12"|add:"3" }} {{ 12|add:3 }} {{ "x"|add:"y" }} {{ "abcdef"|slice:"1:3" }} {{ "abcdef"|truncatechars:4 }}',
    '{{ "<b>" }} {{ "<b>"|safe }} {{ "it\'s"|addslashes }} {{ "a b&c"|urlencode }}',
    '{{ 7|divisibleby:7 }} {{ "yes"|yesno:"ja,nein" }} {{ ""|yesno:"ja,nein" }}',
    '{{ "one two"|wordcount }} {{ "7"|integer }} {{ "7.5"|float }}',
    '{{ 3.14159|floatformat:2 }} {{ 3|stringformat:"%03d" }}',
    '{{ "ab"|center:6 }}|{{ "ab"|ljust:6 }}|{{ "ab"|rjust:6 }}',
    "{{ 1 + 2 }} {{ 7 - 2 }} {{ 3 * 4 }} {{ 9 / 2 }} {{ 9 % 4 }} {{ 2 > 1 }} {{ 2 <= 1 }} {{ true }} {{ 1.5 }}",
    "a{# a comment #}b{% comment %} {{ not.shown }} {% endcomment %}c",
    "{% autoescape off %}{{ properties.default }}{% endautoescape %}",
    '{% filter upper %}{{ properties.other }}y{% endfilter %}{% firstof properties.missing properties.other "z" %}',
    '{% ifequal properties.other "x" %}equal{% else %}not{% endifequal %}',
    '{% ifnotequal properties.other "x" %}un{% endifnotequal %}',
    '{% macro hi(name) %}hi {{ name }}{% endmacro %}{{ hi("you") }}',
    "{% templatetag openblock %} {% templatetag closevariable %}",
    "line\n{% if true %}\ninside\n{% endif %}\nend\n",
    "no newline at the end",
    "{% for a in properties %}{% cycle 'odd' 'even' %};{% endfor %}",
    "{% for a in properties %}{% ifchanged %}{{ container.name }}{% endifchanged %}{% endfor %}",
]


@case("container_edit_metadata")
def language(t: Session) -> None:
    t.container("dt-1", config=CONFIG)
    entries: dict[str, object] = {}
    for number, text in enumerate(TEXTS):
        name = f"t{number}.tpl"
        octets = {"Content-Type": "application/octet-stream"}
        t.quiet("POST", f"{METADATA}/templates?path={name}", raw=text.encode(), headers=octets)
        entry = {"when": ["start"], "template": name, "properties": PROPERTIES, "create_only": False}
        entries[f"/tmp/rendered{number}"] = entry
    t.quiet("PUT", METADATA, {"architecture": "x86_64", "creation_date": 1, "templates": entries})
    t.PUT(INSTANCES + "/dt-1/state", {"action": "start", "timeout": 30})
    for number, text in enumerate(TEXTS):
        t.record(
            repr(text)[:60],
            {"text": t.quiet("GET", f"{INSTANCES}/dt-1/files?path=/tmp/rendered{number}").body.decode()},
        )


@case("container_edit_metadata")
def triggers(t: Session) -> None:
    """Check which events render which templates, and whether existing files are overwritten."""
    t.container("dt-1", config=CONFIG)
    whens = {
        "create": ["create"],
        "copy": ["copy"],
        "start": ["start"],
        "rename": ["rename"],
        "both": ["create", "start"],
        "all": ["create", "copy", "start", "rename"],
        "none": [],
    }
    entries: dict[str, object] = {}
    octets = {"Content-Type": "application/octet-stream"}
    t.quiet(
        "POST",
        f"{METADATA}/templates?path=which.tpl",
        raw=b"{{ trigger }} {{ path }} {{ container.name }}\n",
        headers=octets,
    )
    for name, when in whens.items():
        for only in (False, True):
            entries[f"/tmp/{name}-{only}"] = {
                "when": when,
                "template": "which.tpl",
                "properties": {},
                "create_only": only,
            }
    entries["/made/on/the/way"] = {"when": ["start"], "template": "which.tpl", "properties": {}, "create_only": False}
    t.quiet("PUT", METADATA, {"architecture": "x86_64", "creation_date": 1, "templates": entries})

    def record_files(c: str, moment: str) -> None:
        seen: dict[str, object] = {}
        for name in whens:
            for only in (False, True):
                r = t.quiet("GET", f"{INSTANCES}/{c}/files?path=/tmp/{name}-{only}")
                seen[f"{name}-{only}"] = r.body.decode() if r.status == 200 else r.status
        for path in ("/made", "/made/on", "/made/on/the/way"):
            r = t.quiet("GET", f"{INSTANCES}/{c}/files?path={path}")
            seen[path] = [r.status, r.headers.get("x-lxd-mode"), r.headers.get("x-lxd-uid"), r.headers.get("x-lxd-gid")]
        seen["pending"] = (
            (t.quiet("GET", f"{INSTANCES}/{c}").meta or {}).get("config", {}).get("volatile.apply_template")
        )
        t.record(moment, seen)

    def restart(c: str) -> None:
        t.quiet("PUT", f"{INSTANCES}/{c}/state", {"action": "start", "timeout": 30})
        t.quiet("PUT", f"{INSTANCES}/{c}/state", {"action": "stop", "force": True, "timeout": 0})

    record_files("dt-1", "before")
    restart("dt-1")
    record_files("dt-1", "after the first start")
    for name in ("start-True", "start-False", "create-False"):
        t.quiet(
            "POST",
            f"{INSTANCES}/dt-1/files?path=/tmp/{name}",
            raw=b"mine\n",
            headers={"X-LXD-mode": "0600", "X-LXD-uid": "5"},
        )
    restart("dt-1")
    record_files("dt-1", "after the second start")
    t.quiet("POST", INSTANCES + "/dt-1", {"name": "dt-2"})
    restart("dt-2")
    record_files("dt-2", "after a rename")
    t.quiet("POST", INSTANCES, {"name": "dt-3", "profiles": ["default"], "source": {"type": "copy", "source": "dt-2"}})
    record_files("dt-3", "after a copy")
    restart("dt-3")
    record_files("dt-3", "after its first start")
    t.quiet("POST", f"{INSTANCES}/dt-2/snapshots", {"name": "s"})
    t.quiet("PUT", f"{INSTANCES}/dt-2", {"restore": "s"})
    restart("dt-2")
    record_files("dt-2", "after a restore")
