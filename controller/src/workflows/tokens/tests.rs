use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::model::{Observed, World};
use crate::store::{Outcome, State, TXN_BYTES_MAX};
use crate::workflows::{RandomIds, Settings};

fn at(clock_ms: i64) -> Now {
    Now { clock_ms, wall_ms: 0, mono_ms: 0 }
}

#[test]
fn a_token_expires_while_the_cluster_is_down() {
    let expire_time = Some(timestamp(5000));
    let token = TokenRecord { expire_clock_ms: 100, expire_time, ..TokenRecord::default() };
    assert_eq!(validity(&token, Now { wall_ms: 4000, ..at(1) }), Validity::Valid);
    assert_eq!(validity(&token, Now { wall_ms: 6000, ..at(1) }), Validity::Expired);
}

#[test]
fn revoked_and_expired_tokens_are_invalid() {
    let mut token = TokenRecord::default();
    assert_eq!(validity(&token, at(i64::MAX)), Validity::Valid);
    token.expire_clock_ms = 100;
    assert_eq!(validity(&token, at(99)), Validity::Valid);
    assert_eq!(validity(&token, at(100)), Validity::Expired);
    assert_eq!(ended_clock_ms(&token, 5_000), Some(100));
    token.revoke_time = Some(timestamp(1));
    token.revoke_clock_ms = 7;
    assert_eq!(validity(&token, at(7)), Validity::Revoked);
    assert_eq!(ended_clock_ms(&token, 7), Some(7));
}

#[test]
fn ended_sessions_are_removed_sooner_than_tokens() {
    let token = TokenRecord { expire_clock_ms: 1, ..TokenRecord::default() };
    let session = TokenRecord { person: "ada".into(), ..token.clone() };
    assert!(!is_obsolete(&session, 1 + SESSION_KEPT_MS));
    assert!(is_obsolete(&session, 2 + SESSION_KEPT_MS));
    assert!(!is_obsolete(&token, 2 + SESSION_KEPT_MS));
}

/// Only the state and the clock.
#[derive(Default)]
struct Cluster {
    state: State,
    clock_ms: i64,
}

impl Cluster {
    fn view(&self) -> View {
        View::from(self.state.clone())
    }

    fn decide<T>(
        &mut self,
        decide: impl FnOnce(&Context<'_>, &View) -> Result<(Txn, T), Refusal>,
    ) -> Result<T, Refusal> {
        self.clock_ms += 1;
        let view = self.view();
        let cx = Context {
            world: &World::load(&view),
            observed: &Observed::default(),
            cached_view: None,
            now: Now { wall_ms: self.clock_ms, ..at(self.clock_ms) },
            term: 1,
            leader_since_ms: 0,
            settings: &Settings::default(),
            ids: &RandomIds,
        };
        let (txn, answer) = decide(&cx, &view)?;
        assert!(txn.bytes() < TXN_BYTES_MAX);
        std::assert_matches!(self.state.apply(1, &txn, |_, _| {}), Outcome::Committed { .. });
        Ok(answer)
    }

    fn put(&mut self, tokens: impl IntoIterator<Item = TokenRecord>) {
        let txn = tokens.into_iter().fold(Txn::new(), |txn, token| txn.put(&token));
        self.state.apply(1, &txn, |_, _| {});
    }

    fn row(&self, id: &str) -> Versioned<TokenRecord> {
        find(&self.view(), &TokenId::trusted(id)).unwrap()
    }

    fn create(
        &mut self,
        id: &str,
        made_by: &str,
        lifetime_ms: Option<i64>,
    ) -> Result<TokenRecord, Refusal> {
        let new = NewToken {
            id: TokenId::trusted(id),
            hash: format!("secret-{}", self.clock_ms),
            role: Role::Administrator,
            tenant: None,
            lifetime_ms,
            calls_per_second: 0,
            may_order: false,
            creator: String::new(),
            made_by: made_by.into(),
        };
        self.decide(|cx, view| create(cx, view, &new))
    }

    fn rotate(&mut self, id: &str, made_by: &str) -> Result<TokenRecord, Refusal> {
        let (row, hash) = (self.row(id), format!("secret-{}", self.clock_ms));
        let rotation =
            Rotation { hash, lifetime_ms: None, creator: String::new(), made_by: made_by.into() };
        self.decide(|cx, view| rotate(cx, view, &row, &rotation))
    }

    /// One transaction of a revocation.
    fn revoke(&mut self, id: &str) -> Revoked {
        let row = self.row(id);
        self.decide(|cx, view| Ok(revoke(cx, view, &row))).unwrap()
    }

    fn valid(&self) -> Vec<TokenRecord> {
        let view = self.view();
        let all = view.all::<TokenRecord>().map(|row| row.value);
        all.filter(|token| validity(token, at(self.clock_ms + 1)) == Validity::Valid).collect()
    }
}

/// The holder of one token creates and rotates others, lets them expire and reuses their names.
#[test]
fn no_secret_obtained_with_a_token_survives_its_revocation() {
    for seed in 0..100 {
        let (mut cluster, mut random) = (Cluster::default(), StdRng::seed_from_u64(seed));
        let bystander = cluster.create("bystander", "", None).unwrap();
        let mut known = BTreeSet::from([cluster.create("leaked", "", None).unwrap().hash]);
        for id in ["t0", "t1"] {
            cluster.create(id, &bystander.hash, None).unwrap();
        }
        for _ in 0..40 {
            let mut usable = cluster.valid();
            usable.retain(|token| known.contains(&token.hash));
            let caller = &usable[random.random_range(..usable.len())].hash;
            let id = format!("t{}", random.random_range(0..6));
            let exists = find(&cluster.view(), &TokenId::trusted(&id)).is_some();
            let made = match random.random_range(0..4) {
                0 if exists => cluster.rotate(&id, caller),
                1 => cluster.create(&id, caller, None),
                _ => cluster.create(&id, caller, Some(random.random_range(2..8))),
            };
            known.extend(made.map(|token| token.hash));
        }
        let mut expected = cluster.valid();
        expected.retain(|token| !known.contains(&token.hash));
        assert!(cluster.revoke("leaked").token.is_some());
        assert_eq!(cluster.valid(), expected, "seed {seed}");
    }
}

#[test]
fn a_rotation_keeps_the_descendants_and_renews_an_expired_token() {
    let mut cluster = Cluster::default();
    let ann = cluster.create("ann", "", None).unwrap();
    let shop = cluster.create("shop", &ann.hash, Some(1000)).unwrap();
    cluster.create("customer", &shop.hash, None).unwrap();
    cluster.clock_ms += 5000;
    assert_eq!(cluster.valid().len(), 2);
    for _ in 0..2 {
        let renewed = cluster.rotate("shop", "").unwrap();
        assert_eq!(renewed.expire_clock_ms, cluster.clock_ms + 1000);
    }
    assert!(cluster.create("late", &shop.hash, None).is_err(), "the old secret has ended");
    // Ann does not know the new secret.
    assert!(cluster.revoke("ann").descendants.is_empty());
    assert_eq!(cluster.revoke("shop").descendants, ["tokens/customer"]);
    assert!(cluster.rotate("shop", "").is_err());
}

#[test]
fn tokens_of_earlier_releases_descend_from_their_creator_but_not_from_its_namesake() {
    let token = |id: &str, created_ms, creator: &str, origin: &str| TokenRecord {
        hash: format!("hash-{id}"),
        id: id.into(),
        create_time: Some(timestamp(created_ms)),
        creator: creator.into(),
        origin: origin.into(),
        ..TokenRecord::default()
    };
    let mut cluster = Cluster::default();
    cluster.put([
        token("of-earlier-ann", 1, "tokens/ann", ""),
        token("ann", 2, "tokens/ann", ""),
        token("acme", 3, "tokens/ann", ""),
        token("acme--ci", 4, "", "hash-acme"),
    ]);
    cluster.rotate("acme", "hash-acme").unwrap();
    assert_eq!(cluster.revoke("ann").descendants, ["tokens/acme--ci", "tokens/acme"]);
}

#[test]
fn a_token_with_thousands_of_descendants_is_revoked_last() {
    let mut cluster = Cluster::default();
    let shop = cluster.create("shop", "", None).unwrap();
    cluster.put((0..5000).map(|number| TokenRecord {
        hash: format!("{number:064}"),
        id: format!("t{number}"),
        ancestors: vec![shop.hash.clone()],
        ..TokenRecord::default()
    }));
    let mut last = cluster.revoke("shop");
    let mut count = last.descendants.len();
    assert!(last.token.is_none() && cluster.valid().contains(&shop));
    while last.token.is_none() {
        last = cluster.revoke("shop");
        count += last.descendants.len();
    }
    assert_eq!((count, cluster.valid().len()), (5000, 0));
}

#[test]
fn a_chain_of_tokens_has_a_limit() {
    let mut cluster = Cluster::default();
    let last = (0..=64).fold(String::new(), |maker, number| {
        cluster.create(&format!("t{number}"), &maker, None).unwrap().hash
    });
    let refusal = cluster.create("more", &last, None).unwrap_err();
    assert!(refusal.to_string().contains("vpsctl token rotate"), "{refusal}");
}
