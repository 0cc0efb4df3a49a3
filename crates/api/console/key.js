// One key, whether it exists or has been deleted: its value, its history, and what can be done with them.
import { html, useEffect, useRef, useState } from './lib/htm-preact.js';
import * as api from './api.js';
import { Difference } from './difference.js';
import { Editor } from './editor.js';
import { Age, INTERVAL, show, useAnswer } from './requests.js';
import { watchKey } from './server.js';
import { toField } from './text.js';
import { Ago, Choice, Copy, Icon, bytes, count, shown, span, text, toBytes, toLease } from './ui.js';
import { asHex, asJson, asObject } from './values.js';
import { useWriter } from './writes.js';

/** @import { History, Version } from './api.js' */

const VIEWS = { object: 'Kubernetes', json: 'JSON', text: 'Text', hex: 'Hex', changes: 'Changes' };
/** How long a new value is highlighted, in ms. */
const FRESH = 2000;

/** @type {(word: string) => string} One word for a shell, from bytes that somebody else chose. */
const quoted = word => /^[\w./:@-]+$/.test(word) ? word : `'${shown(word).replaceAll("'", "'\\''")}'`;
/** @type {(value: string | null) => boolean} */
const isObject = value => !!value?.startsWith('k8s\0');

/**
 * @param {{ name: string }} properties
 * @returns {unknown}
 */
export function Key({ name }) {
    const answer = useAnswer((/** @type {History | undefined} */ last) => api.history(name, last), [name], INTERVAL);
    const [draft, edit] = useState(/** @type {{ source: Version, seen: Version } | null} */ (null));
    const [written, setWritten] = useState(/** @type {Version | undefined} */ (undefined));
    const deleter = useWriter((_, version) => setWritten(version));
    useEffect(() => watchKey(name, answer.again), [name]);
    /** @type {(version?: Version) => void} */
    const close = version => { edit(null); setWritten(version); deleter.forget(); };

    /** @type {(history: History) => unknown} */
    const page = history => {
        // The user's own write is never shown beside the value that it has replaced.
        const isBehind = written && history.now.asOf < written.revision;
        return html`${written && (isBehind || written.revision === history.now.revision) && html`<p class="said" role="status"><${Icon} of="ok" />${
                written.value === null ? 'The key is deleted.' : `Written at revision ${count(written.revision)}.`}</p>`}
            ${deleter.status}
            ${!isBehind && html`<${Versions} name=${name} history=${history} deleter=${deleter}
                edit=${(/** @type {Version} */ source) => edit({ source, seen: history.now })} />`}`;
    };
    // The editor keeps its text whatever becomes of the answer.
    return html`<article class="key"><a class="back" href="#keys">‹ All keys</a><h1><${Copy} text=${shown(name)} /></h1>
        ${draft ? html`${answer.data ? html`<${Age} answer=${answer} />` : show(answer)}
            <${Editor} name=${name} ...${draft} now=${answer.data?.now ?? draft.seen} close=${close} />` : show(answer, page)}</article>`;
}

/**
 * @param {{ name: string, history: History, deleter: import('./writes.js').Writer, edit: (source: Version) => void }} properties
 * @returns {unknown}
 */
function Versions({ name, history: { now, versions, more, compacted, isWritable }, deleter, edit }) {
    const [chosen, choose] = useState(0), [mode, view] = useState('');
    const compaction = `Older values were removed by the compaction at revision ${count(compacted)}.`;
    if (!versions.length) {
        return html`<p class="facts">Key not found.${compacted > 0 && html` If it existed before the compaction at revision ${count(compacted)}, an archive may
                have it: <${Copy} text="etcdctl history --from LOCATION -- ${quoted(name)}" />`}</p>
            ${isWritable && html`<button onClick=${() => edit(now)}>Create key</button>`}`;
    }
    // A deleted key shows the value that it had last.
    const isDeleted = now.value === null, usual = Math.max(0, versions.findIndex(it => it.value !== null));
    const picked = versions.findIndex(it => it.revision === chosen), at = picked < 0 ? usual : picked, version = versions[at];
    /** @type {(index: number) => void} */
    const pick = index => { choose(index ? versions[index].revision : isDeleted ? now.revision : 0); view(index && !isDeleted ? 'changes' : ''); };
    const tools = () => {
        if (!isWritable) return html`<span class="quiet">You have read-only access to this key.</span>`;
        // Kubernetes deletes an object again whose owner is missing, and that command knows the rules.
        if (isDeleted && (isObject(version.value) || name.startsWith('/registry/'))) {
            return html`<span>To bring it back, run <${Copy} text="etcdctl restore --undelete=${quoted(name)}" /></span>`;
        }
        if (isObject(now.value)) return html`<span class="quiet">Use kubectl to edit or delete this object.</span>`;
        if (version.value === null) return isDeleted && html`<button onClick=${() => edit(now)}>Create key</button>`;
        if (at) return html`<button disabled=${deleter.isBusy} onClick=${() => edit(version)}>Restore this value</button>`;
        return html`${toField(version.value) === null ? html`<span class="quiet">Use etcdctl to change this value.</span>`
                : html`<button disabled=${deleter.isOpen} onClick=${() => edit(version)}>Edit</button>`}
            <${Delete} now=${now} isBusy=${deleter.isBusy} act=${(/** @type {Version} */ seen) => deleter.write(name, null, seen)} />`;
    };
    return html`${isDeleted && html`<${Deletion} name=${name} version=${now} />`}
        ${version.value !== null && html`<p class="facts">${at ? 'Older value, written' : 'Changed'} <${Ago} time=${version.time} /> at revision${' '}
            ${count(version.revision)} · value of ${bytes(version.value.length)}${!at && now.lease && html`<${Expiry} id=${now.lease} />`}</p>`}
        <div class="value">
            <${Value} version=${version} before=${versions[at + 1]} mode=${mode} view=${view} tools=${tools()} />
            <nav class="versions" aria-label="History"><h2>History</h2>
                <ol>${versions.map(({ revision, time, value }, index) => html`<li><button aria-pressed=${index === at} onClick=${() => pick(index)}>
                    ${value === null ? 'Deleted' : index ? html`<${Ago} time=${time} />` : 'Current'}<small>
                        <span class="unseen">, revision </span>${count(revision)}</small></button></li>`)}</ol>
                <p class="quiet">${more ? 'Use etcdctl history to see older values.' : compacted ? compaction : 'This is the complete history.'}</p></nav>
        </div>`;
}

/**
 * @param {{ name: string, version: Version }} properties
 * @returns {unknown}
 */
function Deletion({ name, version: { revision, time } }) {
    const { data, error } = useAnswer(() => api.cause(name, revision), [name, revision], 0);
    return html`<p class="deleted"><${Icon} of="trash" /><b>Deleted <${Ago} time=${time} /></b> at revision ${count(revision)}${
        data?.lease ? ', because its lease ended' : data?.user && ` by ${shown(toBytes(data.user))}`}.${!data && error && ` The cause is unknown: ${error.message}`}</p>`;
}

/**
 * @param {{ id: string }} properties
 * @returns {unknown}
 */
function Expiry({ id }) {
    const { data, error } = useAnswer(() => api.lease(id, false), [id], INTERVAL), link = html`<a href=${toLease(id)}>its lease</a>`;
    return data && !error ? html` · deleted in ${span(data.left)} unless ${link} is renewed` : html` · deleted when ${link} ends`;
}

/**
 * A value in the best of the ways that fit it.
 * @param {{ version: Version, before?: Version, mode: string, view: (mode: string) => void, tools: unknown }} properties
 * @returns {unknown}
 */
function Value({ version: { value, revision, time }, before, mode, view, tools }) {
    if (value === null) return html`<div><div class="tools">${tools}</div><p class="quiet">The key was deleted at this revision.</p></div>`;
    const plain = text(value), object = asObject(value), json = asJson(plain);
    /** @type {Record<string, unknown>} */
    const fits = { object, json, text: plain !== null && !object, hex: true, changes: before };
    const options = Object.entries(VIEWS).filter(([kind]) => fits[kind]), kind = fits[mode] ? mode : options[0][0];
    return html`<div><div class="tools"><${Choice} label="Show as" value=${kind} choose=${view} options=${Object.fromEntries(options)} />${tools}</div>
        ${kind === 'object' ? html`<${Kubernetes} ...${object} />`
            : kind === 'changes' ? html`<${Difference} from=${before?.value ?? ''} to=${value} />`
            : value === '' ? html`<p class="quiet">The value is empty.</p>`
            : html`<pre tabindex="0" class="${kind} ${api.serverTime() - (time ?? 0) < FRESH && 'fresh'}" key=${revision}>${
                kind === 'hex' ? asHex(value) : kind === 'json' ? json : plain}</pre>`}</div>`;
}

/**
 * @param {{ kind: string, version: string, name: string, namespace?: string }} object
 * @returns {unknown}
 */
function Kubernetes({ kind, version, name, namespace }) {
    const operands = [kind.toLowerCase(), name], words = operands.map(quoted).join(' '), options = `${namespace ? `-n ${quoted(namespace)} ` : ''}-o yaml`;
    // kubectl would take a name such as --kubeconfig=FILE for an option.
    const command = `kubectl get ${operands.some(word => word.startsWith('-')) ? `${options} -- ${words}` : `${words} ${options}`}`;
    return html`<dl><dt>Kind</dt><dd>${shown(kind)} <small>${shown(version ?? '')}</small></dd><dt>Name</dt><dd>${shown(name)}</dd>
            ${namespace && html`<dt>Namespace</dt><dd>${shown(namespace)}</dd>`}</dl>
        <p class="quiet">The remaining fields use the Kubernetes storage format. To view them:</p><p><${Copy} text=${command} /></p>`;
}

/**
 * Asks for confirmation in place, and then deletes the version that was shown at the first click. Cancel gets the focus, so that pressing
 * Enter twice is harmless.
 * @param {{ now: Version, isBusy: boolean, act: (seen: Version) => void }} properties
 * @returns {unknown}
 */
function Delete({ now, isBusy, act }) {
    const [seen, ask] = useState(/** @type {Version | null | undefined} */ (undefined)), focused = useRef(/** @type {HTMLElement | null} */ (null));
    useEffect(() => { if (seen !== undefined) focused.current?.focus(); }, [seen]);
    const content = html`<${Icon} of="trash" />${isBusy ? 'Deleting …' : 'Delete'}`;
    if (!seen) return html`<button class="sure danger" ref=${focused} disabled=${isBusy} onClick=${() => ask(now)}>${content}</button>`;
    // The second click of a double click is no confirmation.
    const confirm = (/** @type {MouseEvent} */ event) => { if (event.detail < 2) { ask(null); act(seen); } };
    return html`<span class="sure" role="alert">Delete this key? <button class="danger main" onClick=${confirm}>${content}</button>${' '}
        <button ref=${focused} onClick=${() => ask(null)}>Cancel</button></span>`;
}
