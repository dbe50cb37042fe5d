"""The last step of ``kubectl onenth explain``: turn the results of the checks into a report."""
