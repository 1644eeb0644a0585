"""Three homes behind NAT routers follow the README."""
