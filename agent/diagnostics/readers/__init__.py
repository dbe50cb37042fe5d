"""Read the endpoints and counters of Services back from the rules of each proxy mode."""
