"""Reset established connections to dead endpoints."""
