"""The template filters for HTML, URLs and JavaScript.

Every regular expression here must run in linear time: matching holds the GIL, and the input is untrusted."""

import html
import re
from collections.abc import Iterator
from itertools import pairwise
from urllib.parse import quote_plus

from lxdnode.drivers.images.templating.values import Safe, to_bytes

_TAG_OR_TEXT = re.compile(r"<[^>]*>?|[^<]+")
_WORD = re.compile(r"[^ .,;]+[ .,;]?|.", re.DOTALL)
_URL_START = re.compile(r"https?://|www\.")
_DOMAIN = re.compile(r"[\w-]+\.(?:com|net|org|info|biz|de)", re.ASCII)
_EMAIL = re.compile(r"\b\w+@\w+\.\w{2,4}", re.ASCII)


def escape(text: str) -> str:
    """Escape the characters that are special in HTML."""
    return html.escape(text).replace("&#x27;", "&#39;")


def escape_js(text: str) -> str:
    """Escape everything but ASCII letters, spaces and slashes for a JavaScript string."""
    text = text.replace("\\r", "\r").replace("\\n", "\n")
    return re.sub(r"[^A-Za-z /]", lambda match: f"\\u{ord(match[0]):04X}", text)


def encode_iri(text: str) -> str:
    """Percent-encode text, except for the characters that structure a URL."""
    return quote_plus(to_bytes(text), safe="/#%[]=:;$&()+,!?*@'~")


def strip_tags(text: str) -> str:
    """Remove all HTML tags."""
    end = text.rfind(">") + 1  # Beyond this, each "<" would start a search that fails.
    return (re.sub(r"<[^>]*>", "", text[:end]) + text[end:]).strip()


def remove_tags(text: str, names: str) -> str:
    """Remove the HTML tags without attributes that are in the comma-separated list `names`."""
    removed = set(names.split(","))
    return re.sub(r"</?([^<>/]*)/?>", lambda match: "" if match[1] in removed else match[0], text).strip()


def paragraphs(text: str) -> str:
    """Turn blank lines into paragraph breaks, and other newlines into `<br />`."""
    if not text:
        return ""
    lines = text.split("\n")
    parts = ["<p>", lines[0]]
    for previous, line in pairwise(lines):
        if previous.strip():
            parts.append("<br />" if line.strip() else "</p><p>")
        parts.append(line)
    return "".join(parts) + "</p>"


def urlize(text: str, *, escaped: bool = True, limit: int = 0) -> str:
    """Turn URLs and email addresses into links.

    Args:
        escaped: Whether the titles of links to URLs are escaped.
        limit: The maximum length of a title. Values below 4 mean no limit.
    """

    def title(target: str) -> str:
        return f"{target[: limit - 3]}..." if 3 < limit < len(target) else target

    def link(match: re.Match[str]) -> str:
        word = match[1]
        last_line = word.rfind("\n") + 1
        start = (not last_line and _DOMAIN.match(word)) or _URL_START.search(word, last_line)
        if not start:
            return match[0]
        url = word[start.start() :]
        href = encode_iri(url if url.startswith("http") else f"http://{url}")
        label = escape(title(url)) if escaped else title(url)
        return f'{word[: start.start()]}<a href="{href}" rel="nofollow">{label}</a>{match[2][:1]}'

    linked = re.sub(r"([^ ]+)( *)", link, text)
    return _EMAIL.sub(lambda match: f'<a href="mailto:{match[0]}">{title(match[0])}</a>', linked)


def truncate_characters(text: str, limit: int) -> Safe:
    """Truncate HTML to `limit` characters, counting the ellipsis but not tags, and close any open tags."""
    return _truncate(text, max(limit - 3, 0), by_words=False)


def truncate_words(text: str, limit: int) -> Safe:
    """Truncate HTML to `limit` words, not counting tags, and close any open tags."""
    return _truncate(text, max(limit, 0), by_words=True)


def _truncate(text: str, limit: int, *, by_words: bool) -> Safe:
    kept: list[str] = []
    opened: list[str] = []
    count = 0
    for unit in _units(text, by_words):
        if count >= limit:
            break
        kept.append(unit)
        if unit.startswith("</"):
            _close(opened, unit[2:].removesuffix(">"))
        elif unit.startswith("<"):
            opened.append(unit[1:].removesuffix(">").partition(" ")[0])
        elif not by_words or unit not in " .,;":
            count += 1
    ellipsis = "..." if count >= limit and (by_words or count < len(text)) else ""
    return Safe("".join([*kept, ellipsis, *(f"</{name}>" for name in reversed(opened))]))


def _units(text: str, by_words: bool) -> Iterator[str]:
    for match in _TAG_OR_TEXT.finditer(text):
        if match[0].startswith("<"):
            yield match[0]
        else:
            yield from (word[0] for word in _WORD.finditer(match[0])) if by_words else match[0]


def _close(opened: list[str], name: str) -> None:
    """Remove the innermost open tag of this name from the stack. Searches only 16 levels, to keep the time linear."""
    for depth in range(1, min(len(opened), 16) + 1):
        if opened[-depth] == name:
            del opened[-depth]
            return
