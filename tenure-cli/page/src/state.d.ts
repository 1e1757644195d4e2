// The answer to `api/state`, as `ui/view.rs` writes it. Durations are in milliseconds, and count from the sample.

export interface State {
  store: string;
  can_break: boolean;
  can_change_jobs: boolean;
  /** The value of `--match`. */
  pattern: string;
  /** Only on the page of one job: how its latest stop from a dashboard of this server has ended. */
  stop: { fence: string; is_stopped: boolean; has_given_up: boolean; message: string } | null;
  /** Why the last read of the store failed. */
  down: string | null;
  /** The last read that succeeded. */
  picture: Picture | null;
}

export interface Picture {
  age: number;
  interval: number;
  window: number;
  /** For how much of the window the server has taken samples. */
  sampled: number;
  stale: boolean;
  totals: { held: number; waiters: number; leaders: number; troubled: number };
  locks: List<Lock>;
  leaders: List<Lock>;
  jobs: List<Job>;
  machines: List<Machine>;
  /** It also counts those that a search hides. */
  troubled_machines: number;
  /** Only on the page of one job, after the server has read it. */
  history: History | null;
  /** Only on the page of one job: the slot that a retry would run, if the server can read the schedule. */
  latest_slot: string | null;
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

/** As in `tenure jobs --json`, and the last four fields. */
export interface Job {
  name: string;
  schedule: string;
  last_run: Run | null;
  last_success: string | null;
  next_slot: string | null;
  /** How long after its time the next slot starts. */
  spread_ms: number;
  /** The job that the latest slot is waiting for. */
  waiting_for: string | null;
  /** When the next attempt at the latest slot is due. */
  next_attempt: string | null;
  failed: boolean;
  overdue: boolean;
  /** Whether the running attempt is over its `warn_after_ms`. */
  slow: boolean;
  blocked: boolean;
  keeps_missing_slots: boolean;
  /** The two applications that share the job, or none. */
  conflicting_apps: string[];
  duplicates: string[];
  paused: Pause | null;
  retry_pending: boolean;
  read_at: string;
  unreadable?: string | null;
  source: { file: string; line: number; command: string } | null;
  /** The fence of the last run. */
  fence: string | null;
  /** Whether a machine should have started the next slot by now. */
  late: boolean;
  /** The oldest run is first. */
  strip: Bar[];
  last_failure: Run | null;
}

/** As in `tenure machines --json`. */
export interface Machine {
  host: string;
  app: string | null;
  file: string;
  tags: string[];
  version: string;
  state: "up" | "stopping" | "stopped" | "down";
  ephemeral: boolean;
  started: string;
  last_heartbeat: string;
  /** It may name fewer jobs than `running_count`. */
  running: string[];
  running_count: number;
  crontab_digest: string;
  crontab_differs: boolean;
  /** Whether it only differs in a tie, so it may be the right one. */
  crontabs_disagree: boolean;
  read_at: string;
}

/** The result and the duration of a run. */
export type Bar = [string, number | null];

export interface Pause {
  reason: string;
  since: string;
  until: string | null;
}

export interface History {
  read_at: string;
  /** The newest run is first. */
  runs: List<Run>;
  /** The newest gap is first. */
  gaps: Gap[];
  /** The latest run, the latest finished one and the latest failure, once the server has read their output. */
  outputs: Output[] | null;
}

export interface Output {
  fence: string;
  run: Run;
  is_latest_failure: boolean;
  log: Log | null;
  /** Whether the job is known to have never had `--keep-output=all`. */
  lacks_option: boolean;
}

export interface Log {
  /** `--keep-output=all` stores partial tails and then a final one. Plain `--keep-output` stores an excerpt. */
  kind: "partial" | "final" | "excerpt";
  lines: Line[];
}

/** A line of plain text, and its position in the run's output in bytes. */
export interface Line {
  start: number;
  end: number;
  text: string;
}

/** Slots that did not run. */
export interface Gap {
  first: string;
  last: string;
  /** `null` if there were more than were counted. */
  slots: number | null;
  result: "missed" | "skipped";
  cause: string;
  /** The gap's place among the runs. */
  newer_runs: number;
}

export interface Run {
  slot: string;
  triggered: boolean;
  /** Whether the triggered run repeats `slot`. */
  rerun: boolean;
  attempt: number;
  attempts: number;
  host: string;
  started: string;
  duration_ms: number | null;
  result: string;
  /** Why it failed or counts as interrupted. */
  cause: string | null;
  /** Only while it runs. */
  warn_after_ms: number | null;
  /** Only while it runs. */
  stop_requested_by: string | null;
}
