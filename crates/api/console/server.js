// The one way to the server. It holds the login, and turns every failure into a Problem.

/**
 * What a request throws.
 * - `unreachable`, `unavailable`: no response, or none from a quorum. A write may have taken effect all the same.
 * - `login`: the frame asks for one.
 * - `denied`, `conflict`, `failed`: the request was refused.
 */
export class Problem extends Error {
    /**
     * @param {'unreachable' | 'unavailable' | 'login' | 'denied' | 'conflict' | 'failed'} code
     * @param {string} message One sentence.
     * @param {string} fix What to do about it, with `commands`.
     */
    constructor(code, message, fix = '') {
        super(message);
        this.code = code;
        this.fix = fix;
    }
}

/** @typedef {{ authentication: boolean, user: string | null, byCertificate: boolean, member: string }} Session */

/** How long to wait for a response, and before a watch is opened again, in ms. */
const PATIENCE = 15000, PAUSE = 2000;
/** gRPC's codes that leave the outcome of a write open. */
const CANCELLED = 1, UNKNOWN = 2, DEADLINE_EXCEEDED = 4, INTERNAL = 13, UNAVAILABLE = 14;
const PERMISSION_DENIED = 7;

export const QUORUM_ADVICE = 'Most members must run and reach each other. On their hosts, run `systemctl status etcd`.';

/** It stays in this module: never in a URL, a cookie or the browser's storage. */
let token = '';
/** @type {Partial<Session>} */
let here = {};
let revision = 0;

/** @returns {number} The highest revision in any response so far. Every later write gets a higher one. */
export const knownRevision = () => revision;

/** @type {(path: string, question: object, credentials: string, signal: AbortSignal) => Promise<Response>} */
const send = (path, question, credentials, signal) => fetch(`/v3/${path}`, {
    method: 'POST', body: JSON.stringify(question), headers: credentials ? { authorization: credentials } : {}, signal });

/**
 * Sends a request to the JSON API.
 * @param {string} path
 * @param {object} question
 * @param {string} credentials
 * @returns {Promise<any>}
 */
export async function ask(path, question = {}, credentials = token) {
    let response, content;
    try {
        response = await send(path, question, credentials, AbortSignal.timeout(PATIENCE));
        content = response.headers.get('content-type')?.startsWith('application/json') ? await response.json() : await response.text();
    } catch {
        throw unreachable();
    }
    if (response.ok && typeof content === 'object') {
        revision = Math.max(revision, Number(content.header?.revision || 0));
        return content;
    }
    // A page can be denied before the session is known.
    if (content.code === PERMISSION_DENIED && !here.user) await session().catch(() => {});
    const problem = typeof content === 'object' ? ofError(content) : ofRejection(response, content);
    // A request from before the last login says nothing about that one.
    if (problem.code === 'login' && credentials === token) dispatchEvent(new Event('login'));
    throw problem;
}

/** @returns {Problem} */
const unreachable = () => new Problem('unreachable', `${here.member || 'This member'} is unreachable.`,
    `On ${here.member || 'its host'}, run \`systemctl status etcd\`. The other members also serve this console.`);
/** @returns {Problem} */
const needsLogin = () => new Problem('login', 'A login was required.');

/**
 * An error of the API.
 * @param {{ code?: number, message?: string }} error
 * @returns {Problem}
 */
function ofError({ code = UNKNOWN, message = '' }) {
    const text = message.replace('etcdserver: ', '');
    if (/user name is empty|invalid auth token|auth store is old/.test(text)) return needsLogin();
    if (/authentication failed/.test(text)) return new Problem('denied', 'Invalid user name or password.');
    if (code === PERMISSION_DENIED) {
        return new Problem('denied', `Permission denied${here.user ? ` for user ${here.user}` : ''}.`, 'Log in as a user who has that permission.');
    }
    if (/request is too large|larger than max|message too large/.test(text)) {
        return new Problem('failed', 'The value is too large for this cluster.', 'Shorten it, or raise `ETCD_MAX_REQUEST_BYTES` on all members.');
    }
    if (/no leader|timed out/.test(text)) return new Problem('unavailable', 'The cluster has no quorum, or is too slow to respond.', QUORUM_ADVICE);
    const isOpen = [CANCELLED, UNKNOWN, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE].includes(code);
    return new Problem(isOpen ? 'unavailable' : 'failed', `Server error: ${text}.`);
}

/**
 * A response that is no JSON: the member has rejected a certificate or an origin, or a reverse proxy has answered in its place.
 * @param {Response} response
 * @param {string} text
 * @returns {Problem}
 */
function ofRejection({ status, headers }, text) {
    const isPlain = headers.get('content-type')?.startsWith('text/plain'), [, advice] = text.split('\n');
    if (isPlain && status === 401) return needsLogin();
    if (isPlain && status === 403) {
        const origin = `${location.protocol}//${location.hostname}:${location.port || (location.protocol === 'https:' ? 443 : 80)}`;
        return new Problem('denied', 'The member does not know this address as its own.', `Add \`${origin}\` to \`ETCD_CORS\`, and restart the member.`);
    }
    if (isPlain && status === 400 && advice) return new Problem('denied', 'This client certificate is not accepted for the console.', advice);
    if (status === 413) {
        return new Problem('failed', 'The value is too large for the reverse proxy.', 'Shorten it, or raise the limit there, such as `client_max_body_size`.');
    }
    return status >= 400 && status < 500 ? new Problem('failed', `The request was rejected with HTTP status ${status}.`) : unreachable();
}

/** @returns {Promise<Session>} Needs no login. */
export async function session() {
    const credentials = token, { is_authentication_enabled, user, member } = await ask('inspection/session');
    return here = { authentication: !!is_authentication_enabled, user: user || null, byCertificate: !!user && !credentials, member };
}

/** @returns {Promise<boolean>} Whether the member knows a leader, which a login needs. */
export const hasLeader = async () => !!(await ask('inspection/session', {}, '')).has_leader;

/**
 * Replaces the current login, but only if the new one succeeds.
 * @param {string} name
 * @param {string} password
 * @returns {Promise<void>}
 */
export async function login(name, password) {
    const former = token;
    token = (await ask('auth/authenticate', { name, password }, '')).token;
    // Usually it has expired, and otherwise it will.
    if (former) ask('inspection/logout', {}, former).catch(() => {});
}

/** @returns {Promise<string[]>} The members that still accept the token until it expires. The page forgets it in any case. */
export async function logout() {
    const former = token;
    token = '';
    try {
        return (await ask('inspection/logout', {}, former)).unreached_members || [];
    } catch (problem) {
        return problem instanceof Problem && problem.code === 'login' ? [] : ['all members'];
    }
}

/**
 * Downloads a file. It is a form sent by POST with the token in its body: a link could only have it in its URL.
 * @param {string} path
 */
export function download(path) {
    const form = document.createElement('form'), field = document.createElement('input');
    Object.assign(form, { method: 'post', action: `/v3/${path}`, hidden: true });
    Object.assign(field, { name: 'token', value: token });
    form.append(field);
    document.body.append(form);
    form.submit();
    form.remove();
}

/**
 * Calls `changed` after each change of a key, and when one may have been missed. It only hastens the caller's own requests, which report
 * any failure. A page that nobody sees does not watch: browsers only open a few connections to a server without TLS.
 * @param {string} key
 * @param {() => void} changed
 * @returns {() => void} Ends the watch.
 */
export function watchKey(key, changed) {
    /** @type {AbortController | null} */
    let open = null;
    const watch = async () => {
        if (open || document.hidden) return;
        open = new AbortController();
        try {
            const { body } = await send('watch', { create_request: { key: btoa(key) } }, token, open.signal);
            const lines = body?.pipeThrough(new TextDecoderStream()).getReader();
            for (let rest = '', part; lines && !(part = await lines.read()).done;) {
                const all = (rest + part.value).split('\n');
                rest = all.pop() ?? '';
                const results = all.map(line => JSON.parse(line).result);
                if (results.some(result => result?.events || result?.created)) changed();
                // The next attempt has the current token.
                if (results.some(result => result?.canceled)) open.abort();
            }
        } catch { /* Lost, or ended here. */ }
        open = null;
    };
    const look = () => document.hidden ? open?.abort() : watch(), timer = setInterval(watch, PAUSE);
    document.addEventListener('visibilitychange', look);
    watch();
    return () => { clearInterval(timer); document.removeEventListener('visibilitychange', look); open?.abort(); };
}
