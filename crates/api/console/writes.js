// Changes a key once, and finds out what has happened if the response is lost.
import { html, useEffect, useState } from './lib/htm-preact.js';
import * as api from './api.js';
import { useOpenWrite } from './drafts.js';
import { refresh, useAction, useAnswer } from './requests.js';
import { Problem, knownRevision } from './server.js';
import { Failure, Icon } from './ui.js';

/** @import { Version } from './api.js' */
/**
 * @typedef {{ key: string, value: string | null, seen: Version, after: number }} Attempt
 *  `value` is null for a deletion. If it takes effect, it is a change `after` that revision that replaces what was `seen`.
 * @typedef {{ write: (key: string, value: string | null, seen: Version) => void, isBusy: boolean, isOpen: boolean, problem: Problem | null,
 *      status: unknown, forget: () => void }} Writer
 *  `isOpen`: a change of the key may be the user's own.
 */

const CHECK_INTERVAL = 1000;

/**
 * @param {(key: string, version: Version) => void} written
 * @returns {Writer} write() changes a key only if it still is as the user has `seen` it.
 */
export function useWriter(written) {
    const action = useAction(), [lost, setLost] = useState(/** @type {Attempt[]} */ ([]));
    /** @type {(attempt: Attempt, revision: number) => void} */
    const succeed = ({ key, value, seen }, revision) => {
        setLost([]);
        action.fail(null);
        setDone({ key, version: { revision, value, asOf: revision, time: api.serverTime(), lease: seen.value === null ? null : seen.lease } });
    };
    // Through the state, so that `written` is that of the latest render, and knows what was typed meanwhile.
    const [done, setDone] = useState(/** @type {{ key: string, version: Version } | null} */ (null));
    useEffect(() => {
        if (!done) return;
        written(done.key, done.version);
        setDone(null);
        refresh();
    }, [done]);

    const check = useAnswer(() => Promise.all(lost.map(outcomeOf)), [lost.length], lost.length ? CHECK_INTERVAL : 0);
    useEffect(() => {
        if (!lost.length || action.isBusy || !check.data) return;
        const at = check.data.findIndex(outcome => typeof outcome === 'number'), last = check.data.at(-1);
        if (at >= 0) return succeed(lost[at], Number(check.data[at]));
        if (check.data.includes(null) || !(last instanceof Problem)) return;
        setLost([]);
        action.fail(last);
    }, [check.data, action.isBusy]);

    /** @type {Writer['write']} */
    const write = (key, value, seen) => action.start(async () => {
        const attempt = { key, value, seen, after: seen.value === null ? knownRevision() : seen.revision };
        /** @type {(problem: Problem) => never} */
        const lose = problem => { setLost(earlier => [...earlier, attempt]); throw problem; };
        succeed(attempt, await api.change(key, value, seen).catch(async (/** @type {Problem} */ problem) => {
            if (problem.code === 'unreachable' || problem.code === 'unavailable') lose(problem);
            // A browser repeats a request by itself if its connection closes, so the refusal may be that of a second copy.
            const now = (await api.history(key).catch(() => problem.code === 'conflict' ? lose(problem) : null))?.now;
            if (now?.value === value && now.revision > attempt.after) return now.revision;
            if (problem.code === 'conflict') refresh();
            throw problem;
        }));
    });
    const { isBusy } = action, problem = lost.length && action.problem?.code === 'conflict' ? null : action.problem;
    useOpenWrite((isBusy || lost.length > 0) && !done);
    const status = !isBusy && html`${problem && html`<${Failure} problem=${problem} />`}
        ${lost.length ? html`<p role="status"><${Icon} of="notice" />${check.data && !check.error
            ? 'Your change has not taken effect so far, but it still may. It is safe to send it again.'
            : 'It is not known yet whether your change has taken effect.'} This page keeps checking.</p>`
        : problem && problem.code !== 'unavailable' && problem.code !== 'conflict' && html`<p>Nothing was changed.</p>`}`;
    return { write, isBusy, isOpen: isBusy || lost.length > 0 || !!done, problem, status, forget: () => action.fail(null) };
}

/**
 * @param {Attempt} attempt
 * @returns {Promise<number | Problem | null>} The revision at which it has taken effect, why it never will, or null if it still may.
 */
async function outcomeOf({ key, value, seen, after }) {
    const { now, versions, more, compacted } = await api.history(key);
    const later = versions.filter(version => version.revision > after), first = later.at(-1);
    const own = later.findLast((version, at) => version.value === value
        && (seen.value === null ? (versions[at + 1]?.value ?? null) === null : version === first));
    if (own) return own.revision;
    const hasGap = later.length === versions.length && (more || compacted > after);
    if (hasGap && (first || seen.value !== null)) {
        return new Problem('unavailable', 'The key has changed since, and its history no longer shows whether your change was among that.');
    }
    return api.supersedes(now, seen) ? api.conflict() : null;
}
