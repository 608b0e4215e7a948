//! Counts how often KVM rewrites the first vCPU's kvmclock, which Linux maps into each process for
//! the vDSO.

const EXITS: usize = 100;
/// The mapping that holds the clock's page, and its offset there: from Linux 6.13, and before.
const MAPPINGS: [(&str, usize); 2] = [("[vvar_vclock]", 0), ("[vvar]", 4096)];

/// The updates during [`EXITS`] VM exits. The guest must have used kvmclock as its clock source.
pub(crate) fn count_updates() -> Result<String, String> {
    let maps = std::fs::read_to_string("/proc/self/maps").map_err(|e| e.to_string())?;
    let page = MAPPINGS.into_iter().find_map(|(name, offset)| {
        let (start, _) = maps.lines().find(|line| line.ends_with(name))?.split_once('-')?;
        Some(usize::from_str_radix(start, 16).ok()? + offset)
    });
    let page = page.ok_or("the process has no vvar mapping")?;
    // SAFETY: the page stays mapped, and begins with the clock's version.
    let version = || unsafe { std::ptr::with_exposed_provenance::<u32>(page).read_volatile() };
    let before = version();
    if before == 0 {
        return Err("KVM has never written this page".into());
    }
    for _ in 0..EXITS {
        std::hint::black_box(std::arch::x86_64::__cpuid(0));
    }
    // An update raises the version once at its start, and once at its end.
    Ok((version().wrapping_sub(before) / 2).to_string())
}
