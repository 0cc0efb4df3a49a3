// How a page asks the server and acts on it, and how it shows what has come of that.
import { html, useEffect, useRef, useState } from './lib/htm-preact.js';
import { serverTime } from './api.js';
import { Ago, Failure, Icon, useTick } from './ui.js';

/** @import { Problem } from './server.js' */
/**
 * @template T
 * @typedef {{ data?: T, time?: number, error?: Problem, interval: number, again: () => void }} Answer
 *  `data` is from `time`, by the browser's clock. `error`: why the latest request has failed.
 */

/** The usual interval between two requests of an open page, in ms. */
export const INTERVAL = 5000;
/** An answer that is this much older than its interval shows its age. */
const LATE = 4000;

/** Makes everything on the page ask again. */
export const refresh = () => { dispatchEvent(new Event('again')); };

/**
 * Asks the server, and again after each interval unless that is 0. Keeps the last data when a request fails, but never for another question.
 * again() waits for a request in flight: discarding it would starve the page of a key that changes faster than the server responds.
 * @template T
 * @param {(last?: T) => Promise<T>} ask
 * @param {unknown[]} question All that `ask` depends on.
 * @param {number} interval
 * @returns {Answer<T>}
 */
export function useAnswer(ask, question, interval) {
    const asked = JSON.stringify(question), rerun = useRef(() => {});
    const [state, set] = useState(/** @type {Partial<Answer<T>> & { asked?: string }} */ ({}));
    useEffect(() => {
        /** @type {Partial<Answer<T>>} */
        let last = {};
        /** @type {ReturnType<typeof setTimeout> | undefined} */
        let timer;
        let isWanted = true, isBusy = false, isQueued = false;
        const run = rerun.current = async () => {
            isQueued = isBusy;
            if (isBusy || !isWanted) return;
            clearTimeout(timer);
            isBusy = true;
            const time = Date.now();
            last = await ask(last.data).then(data => ({ data, time }), error => error.code === 'denied' ? { error } : { ...last, error });
            isBusy = false;
            if (!isWanted) return;
            set({ ...last, asked });
            if (isQueued) run();
            else if (interval) timer = setTimeout(poll, interval);
        };
        const poll = () => { if (interval && !document.hidden) run(); };
        run();
        addEventListener('again', run);
        document.addEventListener('visibilitychange', poll);
        return () => {
            isWanted = false;
            clearTimeout(timer);
            removeEventListener('again', run);
            document.removeEventListener('visibilitychange', poll);
        };
    }, [asked]);
    return { ...(state.asked === asked && state), interval, again: () => { rerun.current(); } };
}

/**
 * What to show for an answer: its data with their age, why there are none, or that they are on their way.
 * @template T
 * @param {Answer<T>} answer
 * @param {(data: T) => unknown} [content]
 * @returns {unknown}
 */
export const show = (answer, content) => answer.data !== undefined ? html`<${Age} answer=${answer} />${content?.(answer.data)}`
    : answer.error ? html`<${Failure} problem=${answer.error} again=${answer.again} />`
    : html`<p class="loading" role="status">Loading …</p>`;

/**
 * Says how old an answer is, unless it is current.
 * @param {{ answer: Answer<unknown> }} properties
 * @returns {unknown}
 */
export function Age({ answer: { time = Date.now(), error, interval, again } }) {
    useTick();
    const age = Date.now() - time;
    if (!error && interval && age < interval + LATE) return null;
    return html`<p class="age">${error && html`<${Icon} of="warning" />`}As of <${Ago} time=${serverTime() - age} />.${' '}
        ${error && html`<span role="alert">${error.message} </span>`}<button type="button" class="plain" onClick=${again}>Refresh</button></p>`;
}

/**
 * Something that a button starts. It cannot be started again while it is under way.
 * @returns {{ isBusy: boolean, problem: Problem | null, start: (act: () => Promise<unknown>) => void, fail: (problem: Problem | null) => void }}
 */
export function useAction() {
    const [isBusy, setBusy] = useState(false), [problem, fail] = useState(/** @type {Problem | null} */ (null));
    // A second click can come before the button is drawn as disabled.
    const hasStarted = useRef(false);
    /** @type {(act: () => Promise<unknown>) => Promise<void>} */
    const start = async act => {
        if (hasStarted.current) return;
        setBusy(hasStarted.current = true);
        fail(null);
        await act().catch(fail);
        setBusy(hasStarted.current = false);
    };
    return { isBusy, problem, start, fail };
}
