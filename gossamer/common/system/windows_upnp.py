"""The UPnP client of Windows, behind the methods of miniupnpc's, which does not build there. All methods block."""

from collections.abc import Callable
from typing import Any

import pythoncom
from win32com.client import Dispatch


class Gateway:
    """The router of the network in which this machine has the address ``lanaddr``. All methods raise OSError."""

    def __init__(self, lanaddr: str) -> None:
        self.lanaddr = lanaddr
        self._external_address = ""
        """Windows reports it only as part of a mapping."""
        _with_mappings(lambda _: None)

    def addportmapping(
        self, external_port: int, protocol: str, host: str, port: int, name: str, _remote: str, lease_s: int
    ) -> None:
        if lease_s:
            raise OSError("OnlyPermanentLeasesSupported")
        self._external_address = _with_mappings(
            lambda mappings: mappings.Add(external_port, protocol, port, host, True, name).ExternalIPAddress
        )

    def getspecificportmapping(self, external_port: int, protocol: str) -> tuple[str, int, str]:
        def read(mappings: Any) -> tuple[str, int, str]:
            mapping = mappings.Item(external_port, protocol)
            return mapping.InternalClient, mapping.InternalPort, mapping.Description

        return _with_mappings(read)

    def deleteportmapping(self, external_port: int, protocol: str) -> None:
        _with_mappings(lambda mappings: mappings.Remove(external_port, protocol))

    def externalipaddress(self) -> str:
        if not self._external_address:
            raise OSError("the external address is unknown")
        return self._external_address


def _with_mappings[T](call: Callable[[Any], T]) -> T:
    """A COM object belongs to its thread, so each call gets its own."""
    pythoncom.CoInitialize()
    try:
        mappings = Dispatch("HNetCfg.NATUPnP").StaticPortMappingCollection
        if mappings is None:
            raise OSError("no router answers by UPnP")
        return call(mappings)
    except pythoncom.com_error as error:
        raise OSError(error.strerror) from error
