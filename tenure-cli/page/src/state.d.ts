// The answer to `api/state`, as `ui/view.rs` writes it. Durations are in milliseconds, and count from the sample.

export interface State {
  store: string;
  can_break: boolean;
  /** Why the last read of the store failed. */
  down: string | null;
  /** The last read that succeeded. */
  picture: Picture | null;
}

export interface Picture {
  age: number;
  interval: number;
  window: number;
  stale: boolean;
  totals: { held: number; waiters: number; leaders: number; troubled: number };
  locks: List<Lock>;
  leaders: List<Lock>;
  jobs: List<Job>;
  timeline: { name: string; holds: Hold[] }[];
  contended: { name: string; waited: number }[];
}

export interface List<Row> {
  total: number;
  rows: Row[];
  /** Why the store cannot list them. */
  error: string | null;
}

export interface Lock {
  name: string;
  kind: string;
  address: string | null;
  unreadable: string | null;
  holders: List<Entry>;
  waiters: List<Entry>;
}

/** A holder or a waiter. */
export interface Entry {
  handle: string;
  who: string;
  since: string | null;
  age: number | null;
  expires_in: number | null;
  fence: string | null;
}

export interface Hold {
  who: string;
  held: number;
  /** How long ago a sample last had it; `null` if it goes on. */
  ended: number | null;
}

/** As in `tenure jobs --json`. */
export interface Job {
  name: string;
  schedule: string;
  last_run: Run | null;
  last_success: string | null;
  next_slot: string | null;
  failed: boolean;
  overdue: boolean;
  read_at: string;
  unreadable?: string | null;
}

export interface Run {
  attempt: number;
  attempts: number;
  host: string;
  started: string;
  duration_ms: number | null;
  result: string;
  exit_code: number | null;
  error: string | null;
}
