"""Run the ``nft`` binary and parse its output."""
