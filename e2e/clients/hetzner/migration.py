"""Requests during a migration, which simulated nodes hold while the file `hold` exists."""

from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from provider import ORDER, Customer, admin, expect, run_tests


def test_a_reset_interrupts_a_migration_and_other_changes_wait() -> None:
    customer = Customer()
    server = f"servers/{customer.create('servers', name='web', **ORDER)}"
    Path("hold").touch()
    volume = f"volumes/{customer.create('volumes', name='data', size=1, server='web')}"
    domain, before = customer.domain("web"), customer.get(server)
    admin(f"POST {domain['name']}:migrate")
    expect(customer.call(f"POST {server}/actions/reset")["action"]["status"], "success")
    expect(customer.domain("web")["node"], domain["node"])
    admin(f"POST {domain['name']}:migrate")
    with ThreadPoolExecutor() as pool:
        detach = pool.submit(customer.call, f"POST {volume}/actions/detach")
        ended, during = wait([detach], timeout=1).done, customer.get(server)
        Path("hold").unlink()
    expect((detach.result()["action"]["status"], ended, during), ("success", set(), before))
    assert customer.domain("web")["node"] != domain["node"]


run_tests(globals())
