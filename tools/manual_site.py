"""Builds the manual with mdBook, and checks the links and anchors of the result. tools/manual runs this script.

The tables of docs/README.md define the site's navigation. A linked file outside docs/ becomes a page under
repository/, so the site is complete without access to the repository.
"""

import os
import re
import shutil
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

DOCS = Path("docs")
INDEX = DOCS / "README.md"
BOOK = Path("target/manual")
SOURCE = BOOK / "src"
SITE = BOOK / "site"

# Matches code too, so that text in code is not mistaken for a link.
CODE_OR_LINK = re.compile(
    r"^ *(?P<fence>`{3,}).*?^ *(?P=fence)$|`[^`]*`|\]\((?P<url>[^)\s]+)\)", re.MULTILINE | re.DOTALL
)
INDEX_ROW = re.compile(r"\| \[(?P<title>[^]]+)\]\((?P<path>[^)#]+)\) \|")
MOVED = re.compile(r"This page has moved to \[[^]]+\]\((?P<path>[^)]+)\.md\)")


def normalize(path: Path) -> Path:
    return Path(os.path.normpath(path))


def site_path(path: Path) -> Path:
    """Returns the place of a file or directory of the repository in mdBook's source directory."""
    place = path.relative_to(DOCS) if path.is_relative_to(DOCS) else "repository" / path
    if path.is_dir():
        return place / "index.md"
    if path.name == "README.md":
        return place.with_name("index.md")
    return place if path.suffix in (".md", ".png") else place.with_name(f"{place.name}.md")


def title(path: Path) -> str:
    return path.read_text().partition("\n")[0].removeprefix("# ")


def markdown(path: Path) -> str:
    """Returns a page's text, a listing of a directory, or any other file as a code block."""
    if path.is_dir():
        links = [f"- [{title(page)}]({page.name})\n" for page in sorted(path.glob("*.md"))]
        return f"# {path}\n\n{''.join(links)}"
    if path.suffix == ".md":
        return path.read_text()
    return f"# {path}\n\n``````{path.suffix.removeprefix('.')}\n{path.read_text()}\n``````\n"


class Book:
    """Copies pages, and everything that they link to, into mdBook's source directory."""

    def __init__(self) -> None:
        self.files: set[Path] = set()
        self.errors: list[str] = []

    def add(self, path: Path) -> Path:
        if (path / "README.md").is_file():
            path /= "README.md"
        place = site_path(path)
        if path in self.files:
            return place
        self.files.add(path)
        (SOURCE / place).parent.mkdir(parents=True, exist_ok=True)
        if path.suffix == ".png":
            shutil.copyfile(path, SOURCE / place)
        else:
            (SOURCE / place).write_text(CODE_OR_LINK.sub(lambda match: self.relink(path, match), markdown(path)))
        return place

    def relink(self, page: Path, match: re.Match[str]) -> str:
        url = urlsplit(match["url"] or "")
        if url.scheme or not url.path:
            return match[0]
        target = normalize((page if page.is_dir() else page.parent) / url.path)
        if target.is_absolute() or ".." in target.parts or not target.exists():
            self.errors.append(f"{page}: {url.path} is not in the repository")
            return match[0]
        relative = os.path.relpath(self.add(target), site_path(page).parent)
        return f"]({url._replace(path=relative).geturl()})"

    def write_summary(self) -> None:
        lines = ["[Contents](index.md)"]
        listed = {INDEX}

        def list_page(name: str, path: Path, indent: str = "") -> None:
            lines.append(f"{indent}- [{name}]({self.add(path)})")
            listed.add(path)

        section = ""
        for line in INDEX.read_text().splitlines():
            if line.startswith("## "):
                section = line.removeprefix("#")
            elif (row := INDEX_ROW.match(line)) and (path := normalize(DOCS / row["path"])).exists():
                if section:
                    lines.append(f"\n{section}\n")
                    section = ""
                list_page(row["title"], path)
                for page in sorted(path.glob("*.md")) if path.is_dir() else []:
                    list_page(title(page), page, "  ")

        lines.append("- [Repository files]()")
        for path in sorted(self.files - listed):
            if path.suffix != ".png":
                list_page(str(path), path, "  ")
        (SOURCE / "SUMMARY.md").write_text("\n".join(lines) + "\n")

    def check_index(self) -> None:
        rows = [INDEX_ROW.match(line) for line in INDEX.read_text().splitlines()]
        indexed = {INDEX, *moved_pages(), *(DOCS / row["path"] for row in rows if row)}
        for page in sorted(DOCS.rglob("*.md")):
            if page not in indexed and page.parent not in indexed:
                self.errors.append(f"{page}: no table of {INDEX} lists this page")


def moved_pages() -> dict[Path, str]:
    """Returns the pages that only point to their new place, and that place on the site."""
    matches = {page: MOVED.search(page.read_text()) for page in sorted(DOCS.glob("*.md"))}
    return {page: f"{match['path']}.html" for page, match in matches.items() if match}


def write_settings() -> None:
    lines = [(DOCS / "book.toml").read_text(), "[output.html.redirect]"]
    for page, target in moved_pages().items():
        # The second address is the path as released programs print it.
        lines += [f'"/{page.stem}.html" = "{target}"', f'"/{page}/index.html" = "../../{target}"']
    (BOOK / "book.toml").write_text("\n".join(lines) + "\n")


class HtmlPage(HTMLParser):
    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.feed(path.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.anchors.update(value for name, value in attrs if value and name == "id")
        self.links.update(value for name, value in attrs if value and name in ("href", "src"))


def broken_links() -> list[str]:
    pages = {path: HtmlPage(path) for path in sorted(SITE.rglob("*.html"))}
    errors = []
    for path, page in pages.items():
        for link in sorted(page.links):
            url = urlsplit(link)
            if url.scheme or url.netloc:
                continue
            target = normalize(path.parent / unquote(url.path)) if url.path else path
            if not target.is_relative_to(SITE) or not target.is_file():
                errors.append(f"{path}: {link}: file not found")
            elif url.fragment and (target not in pages or unquote(url.fragment) not in pages[target].anchors):
                errors.append(f"{path}: {link}: anchor not found")
    return errors


def exit_on(errors: list[str]) -> None:
    if errors:
        sys.exit("\n".join(f"error: {error}" for error in errors))


def main(mdbook: str) -> None:
    shutil.rmtree(BOOK, ignore_errors=True)
    book = Book()
    book.add(INDEX)
    book.check_index()
    exit_on(book.errors)
    book.write_summary()
    write_settings()
    if subprocess.run([mdbook, "build", BOOK], env={"MDBOOK_LOG": "warn", **os.environ}, check=False).returncode:
        sys.exit("error: mdbook failed")
    exit_on(broken_links())
    print(f"manual: {SITE / 'index.html'}")


if __name__ == "__main__":
    main(sys.argv[1])
