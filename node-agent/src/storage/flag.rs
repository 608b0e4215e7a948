//! Parses `--pool`: `ID=lvm:VG/THIN`, `ID=zfs:POOL/DATASET`, `ID=dir:/path`, `ID=shared:/path` or
//! `ID=rbd:POOL/NAMESPACE`, optionally followed by `,overcommit=2.0`.

use std::str::FromStr;

use drover_storage::PoolSpec;
use drover_types::PoolId;

/// A larger factor is almost certainly a mistake.
const OVERCOMMIT_MAX: f64 = 100.0;
const OVERCOMMIT_DEFAULT: f64 = 1.0;
const OVERCOMMIT: &str = ",overcommit=";

/// A parsed `--pool` flag.
#[derive(Debug, Clone, PartialEq)]
pub struct PoolFlag {
    /// Pools with the same id on different nodes are interchangeable for placement.
    pub id: String,
    /// The pool's kind and location.
    pub spec: PoolSpec,
    /// The multiple of its size that may be allocated.
    pub overcommit: f64,
}

impl PoolFlag {
    pub(crate) fn is_zfs(&self) -> bool {
        matches!(self.spec, PoolSpec::Zfs { .. })
    }
}

impl FromStr for PoolFlag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (id, rest) = text.split_once('=').ok_or(
            "expected ID=lvm:VG/THINPOOL, ID=zfs:POOL/DATASET, ID=dir:/path, ID=shared:/path or \
             ID=rbd:POOL/NAMESPACE",
        )?;
        let id = PoolId::parse(id).map_err(|rejection| rejection.at("id").to_string())?;
        let (place, overcommit) = match rest.rsplit_once(OVERCOMMIT) {
            Some((place, factor)) => (place, parse_overcommit(factor)?),
            None => (rest, OVERCOMMIT_DEFAULT),
        };
        let spec = place.parse::<PoolSpec>().map_err(|err| err.to_string())?;
        Ok(Self { id: id.as_str().to_owned(), spec, overcommit })
    }
}

fn parse_overcommit(factor: &str) -> Result<f64, String> {
    let right = |factor: &f64| (1.0..=OVERCOMMIT_MAX).contains(factor);
    factor.parse().ok().filter(right).ok_or_else(|| {
        format!("overcommit {factor:?}: expected a factor from 1 to {OVERCOMMIT_MAX}, such as 2.0")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_location_and_overcommit_are_parsed() {
        let read = |text: &str| text.parse::<PoolFlag>().unwrap();
        let main = read("main=lvm:vg0/thin,overcommit=2.5");
        assert_eq!((main.id.as_str(), main.overcommit), ("main", 2.5));
        assert_eq!(main.spec.to_string(), "lvm:vg0/thin");
        let files = read("files=dir:/srv/a,b=c");
        assert_eq!((files.spec.to_string().as_str(), files.overcommit), ("dir:/srv/a,b=c", 1.0));
        let ceph = read("ceph=rbd:vms/drover,user=host1,overcommit=3");
        assert_eq!(
            (ceph.spec.to_string().as_str(), ceph.overcommit),
            ("rbd:vms/drover,user=host1", 3.0)
        );
    }

    #[test]
    fn parse_errors_show_the_expected_syntax() {
        for (text, words) in [
            ("", "ID=lvm:"),
            ("lvm:vg0/thin", "ID=lvm:"),
            ("a/b=dir:/srv", "a-z"),
            ("=dir:/srv", "a-z"),
            ("main=btrfs:tank", "lvm:VG/THINPOOL"),
            ("main=zfs:tank", "zfs:POOL/DATASET"),
            ("main=dir:srv", "absolute"),
            ("main=dir:/srv,overcommit=", "factor"),
            ("main=dir:/srv,overcommit=0.5", "factor"),
            ("main=dir:/srv,overcommit=NaN", "factor"),
            ("main=dir:/srv,overcommit=1e9", "factor"),
        ] {
            let error = text.parse::<PoolFlag>().unwrap_err();
            assert!(error.contains(words), "{text}: {error}");
        }
    }
}
