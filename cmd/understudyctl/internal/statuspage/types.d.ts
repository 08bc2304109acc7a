// The parts of status.json and tables.json that the page reads. The Go types overview and rowPage
// of understudyctl document the fields. Durations are in nanoseconds, and an empty list is null.

export interface Overview {
  Notices: Notice[] | null;
  Groups: Group[] | null;
}

export interface Notice {
  Severity: 'problem' | 'warning' | 'note';
  Text: string;
}

export interface Group {
  Group: string;
  ID: string;
  At: string;
  Age: number;
  Listed: boolean;
  Health: 'healthy' | 'degraded' | 'unknown' | 'unavailable';
  Notices: Notice[] | null;
  Level: string;
  Epoch: number;
  Primary: string;
  Development: boolean;
  Available: number;
  Expected: number;
  Shard?: { Owned: number; Ceded: number; Receiving: number };
  Replicas: Replica[] | null;
  Events: GroupEvent[] | null;
  Tasks: Task[] | null;
  BlockedKeys: { Key: Key | null; Holder: string; Waiters: number; Waited: number; Shed: number }[] | null;
}

export interface Replica {
  Name: string;
  Version: string;
  Addr: string;
  Registered: boolean;
  Ready: boolean;
  Behind: number;
  Status: Status | null;
}

export interface Status {
  Role: string;
  Executed: number;
  Lag: number;
  Sessions: number;
  Streams: number;
  Turns: number;
  Reads: number;
  Passive?: object;
  Restart?: { Phase: string };
  Transfer?: { Phase: string };
  Memory: { Limit: number; [use: string]: number };
  State: { Bytes: number; Quota: number };
  Rejections: { Overload: number; Share: number; Quota: number };
  LiveReads: { Open: number; Queued: number };
  Timers: { Pending: number };
  Outbox: { Calls: number };
  HeaviestUsers?: User[];
  Archive?: { Timeline: string; Bases: number; Uploaded: number; Lag: number };
}

export interface User {
  Kind: string;
  Name: string;
  Bytes: number;
}

export interface Task {
  Name: string;
  Running: number;
  Waiting: number;
  Retrying: number;
  Dead: number;
  Lag: number;
  LastError?: string;
  LastErrorKey: Key | null;
  LastErrorAt?: string;
}

export interface GroupEvent {
  At: string;
  Kind: string;
  Replica: string;
  From: string;
  Reason: string;
  Duration: number;
}

export interface Key {
  Parts: KeyPart[];
  Argument: string;
}

export interface KeyPart {
  Kind: 'name' | 'integer' | 'path';
  Text: string;
  IsEscaped?: boolean;
}

export interface Table {
  table: string;
  type: string;
  rows: number;
  bytes: number;
}

export interface Row {
  shownKey: Key | null;
  holds?: (Key | null)[];
  dueAt?: string;
  deadSince?: string;
  postedAt?: string;
  value?: unknown;
  valueBase64?: string;
  error?: string;
}

export interface RowPage {
  Rows: Row[] | null;
  Next: string | null;
  Elsewhere: string[] | null;
}
