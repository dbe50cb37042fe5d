"""Check that no valid Service, however large or odd, holds up the other Services."""
