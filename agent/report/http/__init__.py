"""HTTP servers that stay responsive under a flood."""
