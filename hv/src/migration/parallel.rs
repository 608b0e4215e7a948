//! Runs many small disk transfers on several threads, because each one mostly waits for the disk.

use parking_lot::Mutex;

const THREADS_MAX: usize = 8;
/// Fewer transfers do not repay the start of a thread.
const ITEMS_PER_THREAD_MIN: usize = 8;
const STACK_BYTES: usize = 128 << 10;

/// Calls `work` for each item, in any order. After an error no further item is begun.
pub(super) fn try_each<T: Send, E: Send>(
    items: Vec<T>,
    work: impl Fn(T) -> Result<(), E> + Sync,
) -> Result<(), E> {
    let threads = (items.len() / ITEMS_PER_THREAD_MIN).min(THREADS_MAX);
    let left = Mutex::new(Ok(items.into_iter()));
    let run = || {
        let mut taken = std::iter::from_fn(|| left.lock().as_mut().ok()?.next());
        if let Err(error) = taken.try_for_each(&work) {
            *left.lock() = Err(error);
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..threads {
            let thread = std::thread::Builder::new().name("mover-disk".into());
            // The others do the work of a thread that cannot start.
            let _ = thread.stack_size(STACK_BYTES).spawn_scoped(scope, run);
        }
        run();
    });
    left.into_inner().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_item_is_handled_once_and_no_error_is_lost() {
        for count in [1, 20, 300] {
            let mut visits = vec![0; count];
            let visit = |visits: &mut i32| -> Result<(), ()> {
                *visits += 1;
                Ok(())
            };
            try_each(visits.iter_mut().collect(), visit).unwrap();
            assert_eq!(visits, vec![1; count]);
            let fail = |item| if item == count / 2 { Err(item) } else { Ok(()) };
            assert_eq!(try_each((0..count).collect(), fail), Err(count / 2));
        }
    }
}
