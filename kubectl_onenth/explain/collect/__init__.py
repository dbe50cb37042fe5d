"""The first step of ``kubectl onenth explain``: gather facts from the API server and the nodes.

Unless noted otherwise, functions here raise InspectionError if a required API request fails. A node
that doesn't respond is recorded as a ``NoResponse`` instead.
"""
