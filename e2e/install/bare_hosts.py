"""Three fresh hosts with the packages, a cloud image and an SSH key in /root, for trying the manual yourself."""

import os

from desk import DISK, HOSTS, each, run_steps, sh


def copy_files() -> None:
    each(lambda host: sh(f"scp *.deb key.pub {host}:"), HOSTS)
    sh("scp debian13.qcow2 host1:")


if __name__ == "__main__":
    run_steps(HOSTS, [copy_files])
    print(f"Each host has the packages and key.pub in /root, the empty disk {DISK}, and br0 on 10.78.0.0/24.")
    print(f"host1 also has debian13.qcow2. Management addresses: {', '.join(HOSTS.values())}")
    print(f"Log in: {os.path.realpath('drover-lab')} --name {os.environ['DROVER_LAB']} ssh host1")
