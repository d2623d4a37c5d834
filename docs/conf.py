"""Settings of Sphinx; `make docs` builds the site."""

from importlib import metadata

project = "outbox-pipeline"
release = metadata.version(project)
extensions = ["myst_parser", "sphinx.ext.autodoc", "docs_site.extension"]

default_role = "literal"
highlight_language = "text"
smartquotes = False  # they would turn --option into a dash
myst_heading_anchors = 3

autodoc_default_options = {"members": True, "member-order": "bysource"}
maximum_signature_line_length = 90
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"{project} {release}"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_copy_source = False
html_show_copyright = False
