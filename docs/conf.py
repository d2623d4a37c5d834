"""Settings of Sphinx; `make docs` builds the site."""

from importlib import metadata

project = "outbox-pipeline"
release = metadata.version(project)
extensions = ["myst_parser", "docs_site.extension"]

highlight_language = "text"
smartquotes = False  # they would turn --option into a dash
myst_heading_anchors = 4

html_theme = "furo"
html_title = f"{project} {release}"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_copy_source = False
html_show_copyright = False
