"""Orders a NAT plan with the Python client, and forwards a port. controller/tests/billing/clients/ runs it."""

import unittest

from drover import Client, Error, endpoint

drover = Client.from_environment()
name = drover.wait(drover.OrderDomain(tenant="tenants/acme", plan="plans/nat", image="images/debian")).target
drover.UpdatePortForwards(name=name, add=[{"guest_port": 53, "udp": True}])
domain = drover.GetDomain(name=name)
assert endpoint(domain) == ("203.0.113.7", 64500)
assert endpoint(domain, 53, udp=True) == ("203.0.113.7", 64501)
with unittest.TestCase().assertRaises(Error):
    endpoint(domain, 53)
