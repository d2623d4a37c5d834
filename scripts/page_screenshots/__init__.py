"""Take screenshots of the page of a running watch."""
