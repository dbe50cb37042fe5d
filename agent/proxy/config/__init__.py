"""The agent's settings, loaded from flags, environment variables and a configuration file."""
