"""Exit codes of ``gossamer``, and the mapping from errors to codes.

Errors are looked up by class name. This avoids importing torch or libp2p just to print an error, and gives an
error reported over the control socket the same code as one raised locally.
"""

import enum

from gossamer.common.errors import GossamerError


class ExitCode(enum.IntEnum):
    """An exit code with the description that ``gossamer help exit-codes`` prints."""

    meaning: str

    OK = 0, "success"
    FAILED = 1, "the command failed; see the error message"
    USAGE = 2, "invalid command line or invite, or a closed run"
    CONFIG = 3, "invalid setting, run spec, scenario, key or data folder; nothing was started"
    NO_DAEMON = 4, "no node is running in this home"
    TAKEN = 5, "a node is already running in this home, or its port is in use"
    INCOMPATIBLE = 6, "the peers use a different run or protocol version"
    CHECK_FAILED = 7, "a check failed, for example because the nodes' merged weights differ"
    NO_PEERS = 8, "no peer could be reached in time"
    DISK = 9, "the disk is full, or stored data is damaged beyond repair"
    HANDED_OVER = 10, "the node stopped for an upgrade; a service manager should restart it"
    INTERRUPTED = 130, "interrupted by Ctrl-C"

    def __new__(cls, value: int, meaning: str) -> ExitCode:
        member = int.__new__(cls, value)
        member._value_ = value
        member.meaning = meaning
        return member


_BY_ERROR = {
    "UsageError": ExitCode.USAGE,
    "InviteError": ExitCode.USAGE,
    "ClosedRun": ExitCode.USAGE,
    "AdvertError": ExitCode.USAGE,
    "BadRequest": ExitCode.USAGE,
    "ConfigError": ExitCode.CONFIG,
    "SpecError": ExitCode.CONFIG,
    "ScenarioError": ExitCode.CONFIG,
    "ResultsError": ExitCode.CONFIG,
    "DataError": ExitCode.CONFIG,
    "BaseError": ExitCode.CONFIG,
    "PretrainedError": ExitCode.CONFIG,
    "AddressError": ExitCode.CONFIG,
    "DeviceError": ExitCode.CONFIG,
    "IdentityError": ExitCode.CONFIG,
    "SwarmKeyError": ExitCode.CONFIG,
    "HomeError": ExitCode.CONFIG,
    "NoDaemon": ExitCode.NO_DAEMON,
    "Gone": ExitCode.NO_DAEMON,
    "AlreadyRunning": ExitCode.TAKEN,
    "PortInUse": ExitCode.TAKEN,
    "OtherRun": ExitCode.INCOMPATIBLE,
    "ProtocolUnsupported": ExitCode.INCOMPATIBLE,
    "WeightsDiffer": ExitCode.CHECK_FAILED,
    "RecordsDiffer": ExitCode.CHECK_FAILED,
    "RecordsDamaged": ExitCode.CHECK_FAILED,
    "SimulationFailed": ExitCode.CHECK_FAILED,
    "PeerUnreachable": ExitCode.NO_PEERS,
    "CheckpointError": ExitCode.DISK,
    "DiskFull": ExitCode.DISK,
    "StoreFull": ExitCode.DISK,
}


def exit_code_of(error: GossamerError) -> ExitCode:
    """Return the exit code for the class of ``error`` or its nearest listed base class. The default is FAILED."""
    names = [kind.__name__ for kind in type(error).__mro__]
    if code := getattr(error, "code", None):
        names.insert(0, code)
    return next((_BY_ERROR[name] for name in names if name in _BY_ERROR), ExitCode.FAILED)
