"""Count each Service port's failed connections."""
