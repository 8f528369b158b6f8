"""The image template language: output identical to LXD 5.0.2, errors and resource limits."""

import os
import re
from datetime import UTC, datetime
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import metadata
from lxdnode.drivers.images.templating.filters import FILTERS
from lxdnode.drivers.images.templating.tags import _TAGS, render
from lxdnode.drivers.images.templating.values import TemplateError
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.linux.idmap import IdMapEntry
from tests.harness import templates

OWN_IDS = (IdMapEntry(True, False, os.geteuid(), 0, 1), IdMapEntry(False, True, os.getegid(), 0, 1))
"""Maps container root, who gets the rendered files, to the user who runs the tests."""
VARIABLES = {
    "name": "c1",
    "map": {"a": "x", "copy": "of a dict", "zero": "0"},
    "list": ["one", "two"],
    "one": {"only": "it"},
    "twice": lambda text: text * 2,
}


def put_template(volume: Path, name: str, content: bytes) -> None:
    """Like `metadata.write_template`, which needs root because it gives the file to root."""
    (volume / "templates").mkdir(exist_ok=True)
    (volume / "templates" / name).write_bytes(content)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("{{ name }} {{ map.copy }} {{ map.missing }}{{ no.such.thing }}|", "c1 of a dict |"),
        ("{{ list.1 }} {{ list.7 }}|{{ twice('ab') }}", "two |abab"),
        ("line\n{% if true %}\ninside\n{% endif %}\nend\n", "line\n\ninside\n\nend\n"),
        ('{% if map.a == "x" && map.zero != "" || false %}yes{% endif %}{% if !map.none %}no{% endif %}', "yesno"),
        ('{% if map.a == "y" %}y{% elif map.zero %}zero{% else %}else{% endif %}', "zero"),
        ('{% if not map.none and "of" in map.copy %}{% if "a" in map %}in{% endif %}{% endif %}', "in"),
        (
            "{% for key, value in map %}{{ forloop.Counter }}{{ key }}={{ value }};{% endfor %}",
            "1a=x;2copy=of a dict;3zero=0;",
        ),
        ("{% for x in nothing %}{{ x }}{% empty %}none{% endfor %}", "none"),
        ("{% for x in list reversed %}{{ x }}{% if !forloop.Last %},{% endif %}{% endfor %}", "two,one"),
        ("{% for x in 'cab' sorted %}{{ x }}{% endfor %}", "abc"),
        ("{% set x = 'a' %}{% for y in list %}{% set x = 'b' %}{% endfor %}{{ x }}", "a"),
        (
            '{% with a="b" c=name %}{{ a }}{{ c }}{% endwith %}|{{ a }}|{% with "b" as a %}{{ a }}{% endwith %}',
            "bc1||b",
        ),
        ('{{ map.none|default:"d" }}|{{ ""|default:"d" }}|{{ name|default:"d" }}|{{ name | upper }}', "d|d|c1|C1"),
        (
            '{{ "a,b,c"|split:","|join:"-" }} {{ "a,b"|split:","|last }} {{ list|first }} {{ "a b"|cut:" " }}',
            "a-b-c b one ab",
        ),
        (
            '{{ "12"|add:"3" }} {{ 12|add:3 }} {{ "abcdef"|slice:"1:3" }} {{ "abcdef"|truncatechars:4 }}',
            "123 15 bc a...",
        ),
        (
            '{{ "<b>"|safe }} {{ "<b>" }} {{ "it\'s"|addslashes }} {{ "a b&c"|urlencode }}',
            "<b> <b> it\\'s a+b%26c",
        ),
        ('{{ 7|divisibleby:7 }} {{ ""|yesno:"ja,nein" }}', "True nein"),
        (
            '{{ "7"|integer }} {{ "7.5"|float }} {{ 3.14159|floatformat:2 }} {{ 3|stringformat:"%03d" }}',
            "7 7.500000 3.14 003",
        ),
        (
            "{{ 1 + 2 * 3 }} {{ (1 + 2) * 3 }} {{ 9 / 2 }} {{ -7 / 2 }} {{ 9 % 4 }} {{ 2 > 1 }} {{ 1.5 }}",
            "7 9 4 -3 1 True 1.500000",
        ),
        ("a{# a comment #}b{% comment %} {{ not.shown }} {% if %} {% endcomment %}c", "abc"),
        ("{% filter upper|cut:'X' %}{{ map.a }}y{% endfilter %}{% firstof map.none name 'z' %}", "Yc1"),
        (
            "{% ifequal map.a 'x' %}equal{% else %}not{% endifequal %}{% ifnotequal map.a 'x' %}un{% endifnotequal %}",
            "equal",
        ),
        ("{% macro hi(who, how) %}hi {{ who }}{{ how }}{% endmacro %}{{ hi('you') }}", "hi you"),
        ("{% templatetag openblock %} {{ '}}' }} {% templatetag closevariable %}", "{% }} }}"),
        (
            "{% for x in map %}{% cycle 'odd' 'even' %}{% ifchanged %}{{ name }}{% endifchanged %}{% endfor %}",
            "oddc1evenodd",
        ),
        ("{% autoescape off %}<{% endautoescape %}", "<"),
    ],
)
def test_rendering_matches_lxd(text: str, expected: str) -> None:
    assert render(text, VARIABLES) == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{{ unclosed", "is not closed"),
        ("{% if true %}", "'endif' is missing"),
        ("{% for x in %}{% endfor %}", "expected a name"),
        ("{% nosuch %}", "unknown or misplaced tag 'nosuch'"),
        ("{{ name|nosuch }}", "unknown filter 'nosuch'"),
        ("{{ name name }}", "expected the end of the tag, found 'name'"),
        ("{{ name[0] }}", "invalid syntax"),
        ("{{ 1 / 0 }}", "division by zero"),
        ("{{ twice() }}", "wrong arguments"),
        *(
            (f'{{% {tag} "/etc/passwd" %}}', f"tag '{tag}' is not allowed")
            for tag in ("include", "extends", "ssi", "import")
        ),
        ("{{ name|date:'2006' }}", "need a time value"),
        ("{{ 'a\\n' }}", "unknown escape sequence"),
        ("{% verbatim %}", "is not closed"),
    ],
)
def test_invalid_template_is_rejected(text: str, message: str) -> None:
    with pytest.raises(TemplateError, match=message):
        render(text, VARIABLES)


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("{% lorem %}", "lorem"),
        ("{% autoescape on %}{% endautoescape %}", "autoescape"),
        ("{{ name|phone2numeric }}", "phone2numeric"),
        ("{% filter escape %}{% endfilter %}", "escape"),
    ],
)
def test_unsupported_tag_or_filter_is_refused_by_name_in_any_branch(text: str, name: str) -> None:
    with pytest.raises(TemplateError, match=f"'{name}'"):
        render("{% if false %}" + text + "{% endif %}", VARIABLES)


def test_manual_lists_the_supported_tags_and_filters() -> None:
    manual = (Path(__file__).parents[3] / "doc/cloud-init.md").read_text()
    listed = {kind: set(re.findall(r"`(\w+)", names)) for kind, names in re.findall(r"\* (Tags|Filters): (.*)", manual)}
    assert listed == {"Tags": {*_TAGS, "verbatim"}, "Filters": set(FILTERS)}


@pytest.mark.parametrize(
    "text",
    [
        "{{ name.upper() }}",
        "{{ twice.__globals__() }}",
        "{{ 9**9**9 }}",
        "{% set n = 999999999 %}" + "{% set n = n * n %}" * 4,
        "{% set x = 'aa' %}" + "{% set x = x|add:x %}" * 40 + "{{ x }}",
        "{% set x = 'aa' %}" + "{% set x = x|join:x %}" * 40,
        "{% macro m() %}{{ m() }}{% endmacro %}{{ m() }}",
        "{% macro m(a=m()) %}{% endmacro %}{{ m() }}",
        "{{ " + "(" * 5000 + " }}",
        "{{ 9 ^ 9 ^ 9 }}",
        "{{ 1.5|stringformat:'%.9999999999f' }}",
        "{{ 'x'|rjust:'-9999999999' }}",
        "{{ 'x'|ljust:999999|cut:'x'|add:'<'|join:'<'|urlencode }}",
        "{{ 'x'|center:9999999999 }}",
        "{{ 1|stringformat:'%9999999999d' }}",
        "{{ 'ab'|center:99999|make_list|join:'wide and wider' }}",
        "{% for a in map %}" * 11 + "x" + "{% endfor %}" * 11,
        "{% for a in 'abcdefghij' %}" * 4 + "0123456789" * 20 + "{% endfor %}" * 4,
        "{% for a in '" + "x" * 90000 + "' %}{% if '" + "y" * 800000 + "'|upper == '' %}{% endif %}{% endfor %}",
        "{{ " + "'a'" * 40,  # An ambiguous pattern would backtrack exponentially.
        "{#" * 500000,
        '{{ "' * 250000,
        "{{ a" + "+a" * 480000 + " }}",  # Regression: parsing took 30 seconds.
        # Regression: took 380 MB.
        pytest.param("{% if 0 %}{% firstof " + "''" * 500000 + " %}{% endif %}", id="texts"),
    ],
)
@pytest.mark.slow
def test_template_cannot_escape_to_python_or_exceed_limits(text: str) -> None:
    with pytest.raises(TemplateError):
        render(text, VARIABLES)
    assert render("{{ map.__class__ }}{{ name.upper }}{{ list.append }}", VARIABLES) == ""


@pytest.mark.parametrize("value", ["holder", "holder.long|split:'z'"])
@pytest.mark.slow
def test_long_string_in_map_or_list_counts_toward_step_limit(value: str) -> None:
    """Regression: it counted as one element, so rendering took minutes and blocked stopping or deleting
    the container.
    """
    text = f"{{% set x = {value} %}}{{% for a in 'x'|ljust:200 %}}{{{{ x|wordcount }}}}{{% endfor %}}"
    with pytest.raises(TemplateError, match="steps"):
        render(text, {"holder": {"long": "ab " * 300_000}})


def test_time_limit_covers_work_outside_step_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, stripping a megabyte of newlines from a config value could take minutes per template."""
    monkeypatch.setattr(metadata, "_RENDER_CPU_SECONDS", 0.1, raising=False)
    (tmp_path / "metadata.yaml").write_text("templates: {/made: {when: [start], template: evil}}")
    put_template(tmp_path, "evil", b"{% for a in 'x'|ljust:500 %}{{ config_get('user.a') }}{% endfor %}")
    context = metadata.Context({}, {"user.a": "\n" * 1_000_000}, {})
    with Root(tmp_path, OWN_IDS) as root, pytest.raises(DriverError, match="exceeded the CPU time limit"):
        metadata.render_templates(tmp_path, root, ["start"], context)


def test_infinite_number_is_a_template_error(tmp_path: Path) -> None:
    (tmp_path / "metadata.yaml").write_text("templates: {/made: {when: [start], template: odd}}")
    put_template(tmp_path, "odd", b"{% with self=1 %}{{ '1.0e999'|integer }}{% endwith %}")
    with Root(tmp_path, OWN_IDS) as root, pytest.raises(DriverError, match="infinity"):
        metadata.render_templates(tmp_path, root, ["start"], metadata.Context({}, {}, {}))


@pytest.mark.parametrize(("text", "expected"), templates.CASES.items(), ids=range(len(templates.CASES)))
def test_output_matches_recorded_lxd_output(tmp_path: Path, text: str, expected: str) -> None:
    (tmp_path / "metadata.yaml").write_bytes(templates.metadata(1))
    put_template(tmp_path, "0.tpl", text.encode())
    with Root(tmp_path, OWN_IDS) as root:
        metadata.render_templates(tmp_path, root, ["create"], templates.CONTEXT)
    assert (tmp_path / "out/0").read_bytes().decode() == expected


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("a\n\n{{ unclosed\n}}", 3),
        ("{% if true -%}\n\n{%- nosuch %}{% endif %}", 3),
        ("{% verbatim %}\n\n{% endverbatim %}{# c #}\n{{ a|nosuch }}", 4),
        ("\n{% for a in list %}\n{% if a %}\n{% endif %}\n", 2),
        ("{% if false %}\n{% elif 1 + %}\n{% endif %}", 2),
        ("{% if false %}\n{% elif 1 / 0 %}\n{% endif %}", 2),
        ("{% macro m() %}\n{{ 1 / 0 }}\n{% endmacro %}\n{{ m() }}", 2),
        ("\n\n{% firstof 1 / 0 %}", 3),
    ],
)
def test_error_names_template_and_line(tmp_path: Path, text: str, line: int) -> None:
    (tmp_path / "metadata.yaml").write_bytes(templates.metadata(1))
    put_template(tmp_path, "0.tpl", text.encode())
    with Root(tmp_path, OWN_IDS) as root, pytest.raises(DriverError, match=rf"template 0\.tpl .*: line {line}: "):
        metadata.render_templates(tmp_path, root, ["create"], templates.CONTEXT)


def test_non_utf8_bytes_are_preserved(tmp_path: Path) -> None:
    (tmp_path / "metadata.yaml").write_bytes(templates.metadata(1))
    put_template(tmp_path, "0.tpl", b"caf\xe9 {{ '\xe9'|urlencode }}")
    with Root(tmp_path, OWN_IDS) as root:
        metadata.render_templates(tmp_path, root, ["create"], templates.CONTEXT)
    assert (tmp_path / "out/0").read_bytes() == b"caf\xe9 %E9"


def test_date_filter_uses_go_layout() -> None:
    variables = {"when": datetime(2021, 11, 3, 4, 5, 6, 120000, tzinfo=UTC)}
    assert render("{{ when|date:'2006-01-02_15-04-05.999' }}", variables) == "2021-11-03_04-05-06.12"


@pytest.mark.parametrize("unit", ["<", "a", "a@", "<a>", "</b><a>", "%0", "> ", "www"])
def test_filters_handle_long_repetitive_input(unit: str) -> None:
    """A filter that is quadratic on one of these inputs would run into the timeout of the test."""
    variables = {"text": unit * (200_000 // len(unit))}
    for name in ("title", "addslashes", "cut:text", "stringformat:text", "integer"):
        assert render(f"{{% if text|{name} == 1.5 %}}{{% endif %}}", variables) == ""
