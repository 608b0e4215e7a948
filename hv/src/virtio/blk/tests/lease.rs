//! Requests under an expired lease.

use super::*;
use crate::test_lease;

#[test]
fn a_write_waits_for_the_lease_and_does_not_block_a_pause() {
    for which in backends() {
        let (agent, lease) = test_lease::expired();
        let file = file(SECTORS);
        let volume = Arc::new(Volume::open(file.path(), false).unwrap().with_lease(lease));
        let mut bench = Bench::with_volume(file, volume, which);
        bench.put(0, 0, TestRequest { kind: OUT, output: &[9; 512], ..TestRequest::default() });
        bench.driver.kick(0);
        std::thread::sleep(test_lease::OBSERVATION);
        bench.driver.device.pause().unwrap();
        bench.driver.device.resume();
        assert!(std::fs::read(bench.file.path()).unwrap() == contents(SECTORS), "{which:?}");

        agent.set_deadline(test_lease::distant());
        bench.driver.wait_used(0);
        assert_eq!(bench.status(0), OK);
        assert_eq!(std::fs::read(bench.file.path()).unwrap()[..512], [9; 512]);
    }
}
