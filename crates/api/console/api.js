// All that the pages know of the server. Every function is a request or two to its JSON API.
//
// Conventions. A key or value is a string with one character per byte, as atob() gives it, because keys may be any bytes.
// Times are milliseconds since 1970, or null where the server no longer knows. Sizes are bytes. What can be long comes in
// parts: `next` is what to pass for the next part, null at the end.

/** What every function throws. code: unreachable, login, denied, conflict (`now` is the key as it is) or failed.
 *  message: one sentence. fix: what to do about it, with `commands`, or empty. */
export class Problem extends Error {
    constructor(code, text, fix, now) { super(text); Object.assign(this, { code, fix, now }); }
}

const PATIENCE = 15000, PAUSE = 2000;       // How long to wait for an answer, and before the next attempt, in ms.
let token = null, here = {};                // The token stays in this module: never in a URL, a cookie or the browser's storage.
let clockOffset = 0;                        // How far the server's clock is ahead of the browser's, in ms.
const OFFSET_NOISE = 3000;                  // The server caches overviews, so smaller differences mean nothing.

/** The current time on the server's clock, which all times in its answers refer to. */
export const serverTime = () => Date.now() + clockOffset;

const send = (path, question, signal) => fetch(`/v3/${path}`, {
    method: 'POST', body: JSON.stringify(question), headers: token ? { authorization: token } : {}, signal });

async function ask(path, question = {}) {
    let answer, content;
    try {
        answer = await send(path, question, AbortSignal.timeout(PATIENCE));
        // The rejections of a client certificate and of an origin are plain text.
        const isPlain = [400, 401, 403].includes(answer.status) && answer.headers.get('content-type')?.startsWith('text/plain');
        content = isPlain ? { isPlain, advice: (await answer.text()).split('\n')[1] } : await answer.json();
    } catch {
        const name = here.member || 'This member';
        throw new Problem('unreachable', `${name} is unreachable.`,
            `On ${here.member || 'its host'}, run \`systemctl status etcd\`. The other members also serve this console.`);
    }
    if (answer.ok) return content;
    if (content.isPlain && answer.status === 401) throw new Problem('login', 'Log in first.');
    if (content.isPlain && answer.status === 403) {
        const origin = `${location.protocol}//${location.hostname}:${location.port || (location.protocol === 'https:' ? 443 : 80)}`;
        throw new Problem('denied', 'The member does not know this address as its own.', `Add \`${origin}\` to \`ETCD_CORS\`, and restart the member.`);
    }
    if (content.advice) throw new Problem('denied', 'This client certificate is not accepted for the console.', content.advice);
    const text = (content.message || answer.statusText).replace('etcdserver: ', '');
    if (/user name is empty|invalid auth token|auth store is old/.test(text)) throw new Problem('login', 'Log in first.');
    if (/authentication failed/.test(text)) throw new Problem('denied', 'Invalid user name or password.');
    if (content.code === 7) {
        // Without a login, a page can be denied before the session is known.
        if (!here.user && path !== 'inspection/session') await session().catch(() => {});
        const whom = here.user ? ` for user ${here.user}` : '';
        throw new Problem('denied', `Permission denied${whom}.`, 'Log in as a user with the root role.');
    }
    throw new Problem('failed', `Server error: ${text}`, /no leader|timed out/.test(text) ? 'See “Recommended actions” on the Cluster page.' : '');
}

const number = value => Number(value || 0), time = value => number(value) || null, bytes = value => atob(value || '');
const usage = (of = {}) => ({ keys: number(of.keys), size: number(of.live_bytes), history: number(of.history_bytes), changes: number(of.changes) });

/** → { authentication: is it on, user: name or null, byCertificate: is the user that of the client certificate,
 *      member: name of the one that serves this page }. Needs no login. */
export async function session() {
    const { is_authentication_enabled, user, member } = await ask('inspection/session');
    return here = { authentication: !!is_authentication_enabled, user: user || null, byCertificate: !!user && !token, member };
}
/** → as session() */
export async function login(name, password) {
    token = null;
    token = (await ask('auth/authenticate', { name, password })).token;
    return session();
}
export const logout = async () => { token = null; };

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

/** Starts the download. It is a form sent by POST with the token in its body: a link could only have it in its URL. */
export async function snapshot() {
    await ask('auth/role/list');        // Needs the same role, and can say so here.
    const form = document.createElement('form'), field = document.createElement('input');
    Object.assign(form, { method: 'post', action: '/v3/maintenance/snapshot', hidden: true });
    Object.assign(field, { name: 'token', value: token || '' });
    form.append(field);
    document.body.append(form);
    form.submit();
    form.remove();
}

// Keys

/** One level of the tree: what follows `prefix`, up to and with the next slash. sort: name | size | history | keys | changes.
 *  → { rows: [{ key, folder: is there a level below it, keys, size, history, changes }], left: keys in other rows, next,
 *      total: { keys, size, history, changes } of the whole level }
 *  Size: of names and values. History: what a compaction would free. Changes: since the last compaction. */
export async function level(prefix, sort, next) {
    const part = await ask('inspection/level', { prefix: btoa(prefix), order: sort.toUpperCase(), next: next || '' });
    const rows = (part.rows || []).map(row => {
        const key = bytes(row.name);
        return { key, folder: key.indexOf('/', prefix.length || 1) >= 0, ...usage(row.usage) };
    });
    return { rows, left: number(part.keys_left), next: part.next || null, total: usage(part.total) };
}

/** Keys with `text` in their names. The first answer has those that begin with it; the following go through all others.
 *  → { keys: [key], searched: names so far, total, next } */
export async function search(text, next) {
    const part = await ask('inspection/search', { text: btoa(text), next: next || '' });
    return { keys: (part.keys || []).map(bytes), searched: number(part.searched), total: number(part.total), next: part.next || null };
}

/** → { key, value, revision, changed: time, lease: { id, ttl, left: seconds } or null, writable: may this user change it },
 *  or null if there is no such key. */
export async function getKey(key) {
    const { versions: [now] = [], is_writable } = await ask('inspection/history', { key: btoa(key), limit: 1 });
    if (!now || now.is_deletion) return null;
    const lease = now.lease && await ask('lease/timetolive', { ID: now.lease });
    return { key, value: bytes(now.value), revision: number(now.revision), changed: time(now.time), writable: !!is_writable,
        lease: lease && number(lease.TTL) >= 0 ? { id: hexadecimal(now.lease), ttl: number(lease.grantedTTL), left: number(lease.TTL) } : null };
}
const hexadecimal = id => BigInt.asUintN(64, BigInt(id)).toString(16).padStart(16, '0');

/** → { versions: [{ revision, time, value: null if it was deleted }], newest first; more: are there older ones;
 *      compacted: revision, 0 if nothing was } */
export async function history(key) {
    const past = await ask('inspection/history', { key: btoa(key) });
    const versions = (past.versions || []).map(version => ({
        revision: number(version.revision), time: time(version.time), value: version.is_deletion ? null : bytes(version.value) }));
    return { versions, more: !!past.has_more, compacted: Math.max(0, number(past.compact_revision)) };
}

/** Writes if the key still has this revision (0: if there is no such key), else throws a conflict. Keeps the key's lease.
 *  → { revision } of the write: the key may have changed again since. */
export const putKey = (key, value, revision) => change(key, revision,
    { request_put: { key: btoa(key), value: btoa(value), ignore_lease: revision > 0 } });
/** Deletes on the same condition. */
export const deleteKey = (key, revision) => change(key, revision, { request_delete_range: { key: btoa(key) } });

async function change(key, revision, what) {
    const compare = [{ key: btoa(key), target: 'MOD', result: 'EQUAL', mod_revision: revision }];
    const { succeeded, header } = await ask('kv/txn', { compare, success: [what] });
    if (!succeeded) throw new Problem('conflict', 'Another client changed this key.', '', await getKey(key));
    return { revision: number(header.revision) };
}

/** Calls `changed` after each change of the key, and when one may have been missed. → a function that ends it. A page that
 *  nobody sees does not watch: browsers only open a few connections to a server without TLS. */
export function watchKey(key, changed) {
    let open = null, over = false, timer;
    const watch = async () => {
        if (open || over || document.hidden) return;
        const own = open = new AbortController();
        try {
            const { body } = await send('watch', { create_request: { key: btoa(key) } }, own.signal);
            const lines = body.pipeThrough(new TextDecoderStream()).getReader();
            changed();
            for (let rest = '', part; !(part = await lines.read()).done;) {
                const all = (rest + part.value).split('\n');
                rest = all.pop();
                const results = all.map(line => JSON.parse(line).result);
                if (results.some(result => result?.events || result?.created)) changed();
                if (results.some(result => result?.canceled)) own.abort();      // The next attempt has the current token.
            }
        } catch { /* Lost or ended here. */ }
        if (open === own) open = null;
        clearTimeout(timer);
        if (!over) timer = setTimeout(watch, PAUSE);
    };
    const look = () => document.hidden ? open?.abort() : watch();
    document.addEventListener('visibilitychange', look);
    watch();
    return () => { over = true; open?.abort(); clearTimeout(timer); document.removeEventListener('visibilitychange', look); };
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

/** → { users: [{ name, roles: [name] }],
 *      roles: [{ name, grants: [{ read, write, key, end: null for one key, '\0' for all that follow, else the first key beyond }] }] } */
export async function access() {
    const [{ users = [] }, { roles = [] }] = await Promise.all([ask('auth/user/list'), ask('auth/role/list')]);
    const root = { name: 'root', grants: [{ read: true, write: true, key: '', end: '\0' }] };      // It need not be stored.
    return {
        users: await Promise.all(users.map(async name => ({ name, roles: (await ask('auth/user/get', { name })).roles || [] }))),
        roles: [root, ...await Promise.all(roles.filter(role => role !== 'root').map(async role => ({ name: role,
            grants: ((await ask('auth/role/get', { role })).perm || []).map(({ permType = 'READ', key, range_end }) => ({
                read: permType !== 'WRITE', write: permType !== 'READ', key: bytes(key), end: range_end ? bytes(range_end) : null })) })))],
    };
}
/** May this user do it, and by which role? → { read: role or null, write: role or null } */
export async function explain(user, key) {
    const { reading, writing } = await ask('inspection/explain', { user, key: btoa(key) });
    return { read: reading || null, write: writing || null };
}
/** sort: left | keys. → { rows: [{ id: hexadecimal, ttl, left: seconds, keys: number, first: the first 20 keys }], total, next } */
export async function leases(sort, next) {
    const skip = next || 0, { leases = [], total } = await ask('inspection/leases', { by_keys: sort === 'keys', skip });
    const rows = leases.map(lease => ({ id: hexadecimal(lease.id), ttl: number(lease.granted_ttl), left: Math.max(0, number(lease.ttl)),
        keys: number(lease.keys), first: (lease.first_keys || []).map(bytes) }));
    return { rows, total: number(total), next: skip + 20 < number(total) ? skip + 20 : null };
}
