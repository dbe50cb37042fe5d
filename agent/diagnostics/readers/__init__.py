"""Read the endpoints of Services back from the rules of each proxy mode."""
