"""Every fault that the fault tests can inject, keyed by a name such as ``API server: slow``."""

from tests.long.faults import (
    faults_api,
    faults_failover,
    faults_host,
    faults_nftables,
    faults_others,
    faults_recovery,
    faults_tables,
    faults_tools,
)
from tests.long.faults.schedule import Fault

FAULTS: dict[str, Fault] = {
    fault.name: fault
    for module in (
        faults_api,
        faults_tools,
        faults_tables,
        faults_nftables,
        faults_host,
        faults_others,
        faults_failover,
        faults_recovery,
    )
    for fault in module.FAULTS
}
