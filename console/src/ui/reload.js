// @ts-check
// Every change reloads the data of the page. During a batch of changes, those reloads are combined.

const BATCH_RELOAD_MS = 3000;

let batches = 0;
/** @type {ReturnType<typeof setTimeout> | undefined} */
let pending;

function reloadNow() {
  clearTimeout(pending);
  pending = undefined;
  dispatchEvent(new Event("changed"));
}

export function reload() {
  if (batches) pending ??= setTimeout(reloadNow, BATCH_RELOAD_MS);
  else reloadNow();
}

/** @param {() => Promise<unknown>} work */
export async function inBatch(work) {
  batches++;
  try {
    await work();
  } finally {
    batches--;
    if (pending) reloadNow();
  }
}
