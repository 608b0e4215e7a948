//! Changes of a backup policy through the API.

use drover_controller::model::{BackupRecord, World};

use super::*;

/// Adds scheduled copies of the only backup's row, one for each of the last three days.
async fn add_history(controllers: &Controllers) {
    let store = controllers.store(controllers.leader().await);
    let made = World::load(&store.view()).backups.after(Default::default()).next().unwrap().value;
    let mut txn = Txn::new();
    for days in 1..=3 {
        let mut old = BackupRecord { id: format!("{days}{}", &ID[1..]), ..made.clone() };
        (old.job, old.verify_time) = (None, None);
        let content = old.content.as_mut().unwrap();
        content.scheduled = true;
        content.time.as_mut().unwrap().seconds -= days * 86_400;
        txn = txn.put(&old);
    }
    store.commit(txn, Instant::now() + PATIENCE).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_policy_or_plan_counts_the_backups_that_it_drops() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let _target = backup_target(&admin).await;
    let keep = |days: u32| json!({"backup": {"target": "backupTargets/nas", "keepDaily": days}});
    admin.ok("PUT plans/small", plan(keep(3))).await;
    admin.run("POST domains:order", order(json!({"name": "domains/web"}))).await;
    admin.run("POST backups", json!({"domain": "domains/web"})).await;
    add_history(&controllers).await;
    let expiring = async || {
        let list = admin.get("backups").await;
        items(&list["backups"]).iter().filter(|one| one["expireTime"].is_string()).count()
    };

    admin.ok("PUT plans/small", plan(keep(2))).await;
    for (is_dry, marked) in [(true, 0), (false, 1)] {
        let request = json!({"plan": "plans/small", "validateOnly": is_dry});
        assert_eq!(admin.ok("POST domains/web:changePlan", request).await["expiringBackups"], 1);
        assert_eq!(expiring().await, marked);
    }
    for (days, is_dry, count, marked) in [(1, true, 2, 1), (1, false, 2, 2), (3, false, 0, 0)] {
        let request = json!({"domain": {"spec": keep(days)}, "updateMask": "spec.backup", "validateOnly": is_dry});
        let domain = admin.ok("PATCH domains/web", request).await;
        assert_eq!(domain["spec"]["backup"]["keepDaily"], days);
        assert_eq!(domain["expiringBackups"], count);
        assert_eq!(expiring().await, marked);
    }
}
