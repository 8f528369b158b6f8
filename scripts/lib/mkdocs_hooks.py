"""MkDocs hook that lets the manual link to files of the source tree, which the site does not contain."""

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.pages import Page

_RELATIVE_LINK = re.compile(r"\[([^\]]+)\]\((\.\./[^)#]+)[^)]*\)")


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, **_unused: object) -> str:
    """Replace each link to an existing file outside doc/ with its text and path. MkDocs reports other broken links."""
    manual = Path(config.docs_dir).resolve()

    def replace(link: re.Match[str]) -> str:
        target = ((manual / page.file.src_uri).parent / link[2]).resolve()
        if target.is_relative_to(manual) or not target.exists():
            return link[0]
        path = str(target.relative_to(manual.parent))
        return f"`{path}`" if link[1].strip("`") == path else f"{link[1]} (`{path}`)"

    return _RELATIVE_LINK.sub(replace, markdown)
