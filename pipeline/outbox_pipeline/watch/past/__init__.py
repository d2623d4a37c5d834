"""Keep the measurements of earlier samples."""
