// All that the pages know of the server. Every function is a request or two to its JSON API, through server.js.
//
// Conventions. A key or value is a string with one character per byte, as atob() gives it, because keys may be any bytes.
// Times are milliseconds since 1970, or null where the server no longer knows. Sizes are bytes. What can be long comes in
// parts: `next` is what to pass for the next part, null at the end.

import { Problem, ask, download } from './server.js';

let clockOffset = 0;                        // How far the server's clock is ahead of the browser's, in ms.
const OFFSET_NOISE = 3000;                  // The server caches overviews, so smaller differences mean nothing.

/** The current time on the server's clock, which all times in its answers refer to. */
export const serverTime = () => Date.now() + clockOffset;

const number = value => Number(value || 0), time = value => number(value) || null, bytes = value => atob(value || '');
const usage = (of = {}) => ({ keys: number(of.keys), size: number(of.live_bytes), history: number(of.history_bytes), changes: number(of.changes) });

// Cluster

/** → { clusterId: hexadecimal, as etcdctl prints it, time,
 *      leader: name or null, noLeaderSince, revision, mayFail: how many more members may fail without an outage,
 *      members: [{ name, url, role: leader | follower | learner | down, downSince, version, behind: entries,
 *          lag: { revisions, seconds } of a learner or null,
 *          caughtUpIn: seconds, null if it falls behind further, size, quota, fsync: ms that 99 % stay below,
 *          alarm: nospace | corrupt | null }],
 *      findings: [{ severity: critical | warning | notice, code, subject, problem, fix, prefix }] }
 *  noLeaderSince and downSince are null if the outage began before the serving member started.
 *  Findings are those of `etcdctl doctor`, worst first; prefix: what fills the database, where that is the problem. */
export async function overview() {
    const now = await ask('inspection/overview');
    if (Math.abs(number(now.time) - serverTime()) > OFFSET_NOISE) clockOffset = number(now.time) - Date.now();
    return {
        clusterId: BigInt(now.header.cluster_id || 0).toString(16),
        time: time(now.time), leader: now.leader || null, noLeaderSince: time(now.leaderless_since),
        revision: number(now.header.revision), mayFail: now.may_fail || 0,
        members: (now.members || []).map(({ name, url = '', role, version, alarm, ...member }) => ({
            name, url, role, version, alarm: alarm || null, downSince: time(member.down_since), behind: number(member.behind),
            caughtUpIn: number(member.caught_up_in) || null, size: number(member.size), quota: number(member.quota),
            lag: member.lag_revisions ? { revisions: number(member.lag_revisions), seconds: number(member.lag_seconds) } : null,
            fsync: number(member.fsync_microseconds) / 1000 })),
        findings: (now.findings || []).map(finding => ({ ...finding, prefix: bytes(finding.prefix) })),
        backups: (now.backups || []).map(backup => ({
            archiver: backup.version ? backup.archiver : null, isSnapshotOnly: !!backup.is_snapshot_only,
            // In seconds; NaN: there is none.
            recoveryPointAge: backup.recovery_point_age_milliseconds / 1000, snapshotAge: backup.snapshot_age_milliseconds / 1000 })),
    };
}

/** → { name of a member: { release, expires } } */
export const hosts = async () => Object.fromEntries(((await ask('inspection/hosts')).hosts || []).map(host => [
    host.name, { release: host.release, expires: time(host.certificate_expiry) }]));

/** → [[time, requests/s, changes/s, open watches, ms of the slowest fsyncs], …]: every 5 s of the last 10 minutes, newer than
 *  `after`. */
export const samples = async after => ((await ask('inspection/samples', { after })).samples || []).map(sample => [
    number(sample.time), number(sample.requests_per_second), number(sample.changes_per_second), number(sample.watches),
    number(sample.fsync_microseconds) / 1000]);

/** Starts the download. */
export async function snapshot() {
    await ask('auth/role/list');        // Needs the same role, and can say so here.
    download('maintenance/snapshot');
}

// Keys

/** One level of the tree: what follows `prefix`, up to and with the next slash. sort: name | size | history | keys | changes.
 *  → { rows: [{ key, folder: is there a level below it, keys, size, history, changes }], left: keys in other rows, next,
 *      total: { keys, size, history, changes } of the whole level }
 *  Size: of names and values. History: what a compaction would free. Changes: since the last compaction. */
export async function level(prefix, sort, next, limit = 0) {
    const part = await ask('inspection/level', { prefix: btoa(prefix), order: sort.toUpperCase(), next: next || '', limit });
    const rows = (part.rows || []).map(row => {
        const key = bytes(row.name);
        return { key, folder: key.indexOf('/', prefix.length || 1) >= 0, ...usage(row.usage) };
    });
    return { rows, left: number(part.keys_left), next: part.next || null, total: usage(part.total) };
}

/** The row of a level that has this name, if there is one. */
export const entry = async (prefix, key) => (await level(prefix, 'name', btoa(key), 1)).rows.find(row => row.key === key);

/** Keys with `text` in their names. The first answer has those that begin with it; the following go through all others.
 *  → { keys: [key], searched: names so far, total, next } */
export async function search(text, next) {
    const part = await ask('inspection/search', { text: btoa(text), next: next || '' });
    return { keys: (part.keys || []).map(bytes), searched: number(part.searched), total: number(part.total), next: part.next || null };
}

const hexadecimal = id => BigInt.asUintN(64, BigInt(id)).toString(16).padStart(16, '0');

/**
 * @typedef {{ revision: number, time: number | null, value: string | null, lease: string | null, asOf: number }} Version
 *  The state of a key from a revision on. `value` is null if the key does not exist. `asOf` is the store's revision when that was read.
 * @typedef {{ now: Version, versions: Version[], more: boolean, compacted: number, isWritable: boolean }} History
 *  `versions` has the newest first, and `more` says whether there are older ones. `compacted` is a revision, or 0.
 */

/** @type {Version} A key without any history. */
export const ABSENT = { revision: 0, time: null, value: null, lease: null, asOf: 0 };

/**
 * @param {string} key
 * @param {History} [known] Saves loading all values again while the key has not changed.
 * @returns {Promise<History>}
 */
export async function history(key, known) {
    const past = await ask('inspection/history', { key: btoa(key), limit: known ? 1 : 0 }), asOf = number(past.header.revision);
    const versions = (past.versions || []).map(it => ({ revision: number(it.revision), time: time(it.time), asOf,
        value: it.is_deletion ? null : bytes(it.value), lease: it.lease ? hexadecimal(it.lease) : null }));
    const state = { now: versions[0] ?? { ...ABSENT, asOf }, compacted: Math.max(0, number(past.compact_revision)), isWritable: !!past.is_writable };
    if (!known) return { ...state, versions, more: !!past.has_more };
    return state.now.revision === known.now.revision && state.compacted === known.compacted ? { ...known, ...state } : history(key);
}

/**
 * Who or what made a change, as far as the server knows and the user may.
 * @returns {Promise<{ user: string, lease: boolean }>} `lease`: the end of one.
 */
export async function cause(key, revision) {
    const { changes = [] } = await ask('inspection/changetimes', { key: btoa(key), start_revision: revision });
    const change = changes.find(it => number(it.revision) === revision);
    return { user: change?.user || '', lease: !!change?.ended_lease };
}

/** @type {(version: Version) => number} What a transaction compares. */
const modRevision = version => version.value === null ? 0 : version.revision;
/** @type {(now: Version, seen: Version) => boolean} Whether a write that is based on `seen` would fail. */
export const supersedes = (now, seen) => now.asOf >= seen.asOf && modRevision(now) !== modRevision(seen);
export const conflict = () => new Problem('conflict', 'Another client changed this key.', 'Review its value and its history.');

/**
 * Writes a value, or deletes the key for null, if it still is as `seen`. Keeps the key's lease.
 * @type {(key: string, value: string | null, seen: Version) => Promise<number>} The revision of the write.
 */
export async function change(key, value, seen) {
    const compare = [{ key: btoa(key), target: 'MOD', result: 'EQUAL', mod_revision: modRevision(seen) }];
    const what = value === null ? { request_delete_range: { key: btoa(key) } }
        : { request_put: { key: btoa(key), value: btoa(value), ignore_lease: seen.value !== null } };
    const { succeeded, header } = await ask('kv/txn', { compare, success: [what] });
    if (!succeeded) throw conflict();
    return number(header.revision);
}

// What fills the database

/** → { size, quota: 0 if there is none, live, history: what a compaction frees, keys, compacted: { revision, time },
 *      largest: { prefix, size }: the deepest prefix that holds a third of all } */
export async function space() {
    const all = await ask('inspection/space'), { keys, size, history } = usage(all.usage), whole = number(all.size);
    const part = whole / (size + history || 1), largest = usage(all.largest?.usage);        // The database adds a little to both.
    return { size: whole, quota: number(all.quota), live: size * part, history: history * part, keys,
        compacted: { revision: Math.max(0, number(all.compact_revision)), time: time(all.compact_time) },
        largest: { prefix: bytes(all.largest?.name), size: largest.size + largest.history } };
}
/** → { size: [{ key, value }], changes: [{ key, value }] }: the 10 greatest below `prefix` */
export async function top(prefix) {
    const end = prefix.replace(/\xff+$/, ''), last = end.length - 1;
    const range_end = last < 0 ? '\0' : end.slice(0, last) + String.fromCharCode(end.charCodeAt(last) + 1);
    const all = await ask('inspection/usage', { key: btoa(prefix || '\0'), range_end: btoa(range_end) });
    const list = (entries = [], value) => entries.map(entry => ({ key: bytes(entry.name), value: value(usage(entry.usage)) }));
    return { size: list(all.largest_keys, of => of.size + of.history), changes: list(all.busiest_keys, of => of.changes) };
}

/** @returns {Promise<{ prefix: string, usage: { keys: number, size: number, history: number },
 *      limits: Record<'keys' | 'size' | 'stored', number | null> }[]>} Stored: size and history together. */
export async function quotas() {
    const limit = (value, more = 0) => value === undefined ? null : number(value) + number(more);
    return ((await ask('inspection/quotas')).quotas || []).map(quota => ({ prefix: bytes(quota.prefix), usage: usage(quota.usage),
        limits: { keys: limit(quota.keys), size: limit(quota.bytes), stored: limit(quota.bytes, quota.history_bytes) } }));
}

// Clients

/** @returns {Promise<{ seconds: number, others: number, memory: { used: number, budget: number },
 *      clients: ({ user: string, address: string } & Record<'connections' | 'watchers' | 'leases' | 'time' | 'requests' | 'received' | 'sent'
 *          | 'delayed' | 'rejected' | 'memory' | 'stalled', number>)[],
 *      requests: { user: string, address: string, operation: string, key: string, end: string, milliseconds: number, time: number | null }[] }>}
 *  Counters are per second, and time is the share of one CPU. */
export async function clients() {
    const load = await ask('inspection/clients'), seconds = number(load.window_milliseconds) / 1000, rate = value => number(value) / seconds;
    return { seconds, others: number(load.clients_left_out),
        memory: { used: number(load.memory_used_bytes), budget: number(load.memory_budget_bytes) },
        clients: (load.clients || []).map(it => ({ user: it.user || '', address: it.address, connections: number(it.connections),
            watchers: number(it.watchers), leases: number(it.leases), time: rate(it.used_microseconds) / 1e6, requests: rate(it.requests),
            received: rate(it.received_bytes), sent: rate(it.sent_bytes), delayed: rate(it.delayed), rejected: rate(it.rejected),
            memory: number(it.memory_bytes), stalled: number(it.stalled_milliseconds) / 1000 })),
        requests: (load.requests || []).map(it => ({ user: it.user || '', address: it.address, operation: it.operation, key: bytes(it.key),
            end: bytes(it.range_end), milliseconds: number(it.used_microseconds) / 1000, time: time(it.time) })) };
}

// Users and leases

const REQUESTS_MAX = 100;

/**
 * Asks about each item, a part at a time: a browser fails requests when too many are pending.
 * @template T, R
 * @param {T[]} items
 * @param {(item: T) => Promise<R>} about
 * @returns {Promise<R[]>}
 */
async function askEach(items, about) {
    const answers = [];
    for (let at = 0; at < items.length; at += REQUESTS_MAX) answers.push(...await Promise.all(items.slice(at, at + REQUESTS_MAX).map(about)));
    return answers;
}

/** → { users: [{ name, roles: [name] }],
 *      roles: [{ name, grants: [{ read, write, key, end: null for one key, '\0' for all that follow, else the first key beyond }] }] } */
export async function access() {
    const [{ users = [] }, { roles = [] }] = await Promise.all([ask('auth/user/list'), ask('auth/role/list')]);
    const root = { name: 'root', grants: [{ read: true, write: true, key: '', end: '\0' }] };      // It need not be stored.
    return {
        users: await askEach(users, async name => ({ name, roles: (await ask('auth/user/get', { name })).roles || [] })),
        roles: [root, ...await askEach(roles.filter(role => role !== 'root'), async role => ({ name: role,
            grants: ((await ask('auth/role/get', { role })).perm || []).map(({ permType = 'READ', key, range_end }) => ({
                read: permType !== 'WRITE', write: permType !== 'READ', key: bytes(key), end: range_end ? bytes(range_end) : null })) }))],
    };
}
/** May this user do it, and by which role? → { read: role or null, write: role or null } */
export async function explain(user, key) {
    const { reading, writing } = await ask('inspection/explain', { user, key: btoa(key) });
    return { read: reading || null, write: writing || null };
}

export const LEASES_PER_PAGE = 20;

/**
 * @param {string} sort left | keys
 * @param {number} skip
 * @returns {Promise<{ total: number, rows: { id: string, ttl: number, left: number, keys: number, first: string, last: string }[] }>}
 *  Times are seconds. `first` and `last` are the lowest and the highest key.
 */
export async function leases(sort, skip) {
    const { leases = [], total } = await ask('inspection/leases', { by_keys: sort === 'keys', skip });
    const rows = leases.map(lease => ({ id: hexadecimal(lease.id), ttl: number(lease.granted_ttl), left: Math.max(0, number(lease.ttl)),
        keys: number(lease.keys), first: bytes(lease.first_keys?.[0]), last: bytes(lease.last_key) }));
    return { rows, total: number(total) };
}

/** @type {(id: string, withKeys: boolean) => Promise<{ ttl: number, left: number, keys: string[] } | null>} null if there is no such lease. */
export async function lease(id, withKeys) {
    if (!/^[0-9a-f]{1,16}$/i.test(id)) return null;
    const { TTL, grantedTTL, keys = [] } = await ask('lease/timetolive', { ID: String(BigInt.asIntN(64, BigInt(`0x${id}`))), keys: withKeys });
    return number(grantedTTL) ? { ttl: number(grantedTTL), left: Math.max(0, number(TTL)), keys: keys.map(bytes).sort() } : null;
}
