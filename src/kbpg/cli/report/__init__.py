"""HTML and Markdown reports, and the status page."""
