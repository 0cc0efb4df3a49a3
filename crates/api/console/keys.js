// Find a key, see what it holds and held, change it without overwriting what one has not seen.
import { html, useEffect, useRef, useState } from './lib/htm-preact.js';
import * as api from './api.js';
import { Ago, Choice, Copy, Failure, Icon, bytes, count, short, show, shown, span, text, toBytes, toKey, useAnswer } from './ui.js';
import { Editor, NewKey } from './editor.js';
import { Tree, reveal } from './tree.js';
import { Difference, asHex, asJson, asObject } from './values.js';

export function Keys({ argument: key }) {
    const [words, search] = useState(''), [creating, create] = useState(false);
    useEffect(() => create(false), [key]);
    const created = name => {
        create(false);
        search('');
        reveal(name);
        location.hash = toKey(name);
        dispatchEvent(new Event('again'));
    };
    const cancel = () => { create(false); setTimeout(() => document.querySelector('.find button')?.focus()); };
    const prefix = text(key.slice(0, key.lastIndexOf('/') + 1)) ?? '';
    const press = event => {
        if (event.key === 'Escape') search('');
        if (event.key !== 'ArrowDown') return;
        event.preventDefault();
        document.querySelector('.results a, .tree [tabindex="0"]')?.focus();
    };
    return html`<div class="finder ${key || creating ? 'aside' : ''}">
            <div class="find"><input id="search" type="search" placeholder="Search keys" aria-label="Search all key names" spellcheck="false"
                value=${words} onInput=${event => search(event.target.value)} onKeyDown=${press} />
                <button onClick=${() => create(true)}>New key</button></div>
            ${words.length > 1 ? html`<${Results} key=${words} words=${words} selected=${key} />` : html`<${Tree} selected=${key} />`}
        </div>
        ${creating ? html`<${NewKey} start=${prefix || words} created=${created} cancel=${cancel} />`
            : key ? html`<${Key} key=${key} name=${key} />` : html`<div class="none keyboard"><p>Select a key to see its value and history.</p>
            <dl><dt><kbd>/</kbd></dt><dd>search</dd><dt><kbd>↑</kbd> <kbd>↓</kbd></dt><dd>move</dd>
                <dt><kbd>→</kbd> <kbd>←</kbd></dt><dd>expand and collapse</dd><dt><kbd>Enter</kbd></dt><dd>open</dd></dl></div>`}`;
}

/** Names that begin with the words come at once; then the server goes through all others, and says how far it is. */
function Results({ words, selected }) {
    const [{ keys, searched, total, end, problem }, set] = useState({ keys: [], searched: 0, total: 0 }), stopped = useRef(false);
    const stop = () => { stopped.current = true; set(old => ({ ...old, end: true })); };
    useEffect(() => {
        const run = async () => {
            for (let next = 0, keys = []; next !== null && keys.length < 200 && !stopped.current;) {
                const part = await api.search(toBytes(words), next);
                next = part.next;
                keys = [...keys, ...part.keys];
                if (!stopped.current) set({ keys, searched: part.searched, total: part.total, end: next === null || keys.length >= 200 });
            }
        };
        const timer = setTimeout(() => run().catch(problem => set(old => ({ ...old, problem, end: true }))), 150);
        return () => { stopped.current = true; clearTimeout(timer); };
    }, []);
    const move = event => {
        const step = { ArrowDown: 'nextElementSibling', ArrowUp: 'previousElementSibling' }[event.key];
        if (!step) return;
        event.preventDefault();
        (event.target.closest('li')[step]?.firstElementChild || document.querySelector('#search')).focus();
    };
    const marked = name => name.split(words).flatMap((part, i) => i ? [html`<mark>${words}</mark>`, part] : part);
    return html`<p class="progress" role="status">${count(keys.length)} found, ${end ? `${short(searched)} keys searched`
            : html`${short(searched)} of ${short(total)} keys searched <button class="plain" onClick=${stop}>Stop</button>`}</p>
        ${problem && html`<${Failure} problem=${problem} />`}
        <ul class="results" onKeyDown=${move}>${keys.map(key => html`
            <li class=${key === selected && 'selected'}><a class="name" href=${toKey(key)}>${marked(shown(key))}</a></li>`)}</ul>
        ${keys.length >= 200 && html`<p class="progress">There may be more matches. Refine the search to narrow the results.</p>`}
        ${end && !keys.length && html`<p class="progress"><a href=${toKey(toBytes(words))}>Create a key with this name</a></p>`}`;
}

function Key({ name }) {
    const now = useAnswer(() => api.getKey(name), [name]), past = useAnswer(() => api.history(name), [name]);
    const [chosen, choose] = useState(null), [mode, view] = useState(null);             // an older revision; how to show it
    const [draft, edit] = useState(null), [said, say] = useState(''), [removed, remember] = useState(null);
    useEffect(() => api.watchKey(name, now.again), [name]);
    useEffect(past.again, [now.data?.revision]);
    const close = what => { edit(null); choose(null); view(null); say(what || ''); now.again(); };
    const remove = key => api.deleteKey(name, key.revision).then(() => {
        remember({ text: text(key.value) || '', hadLease: !!key.lease });
        say('You deleted this key.');
        now.again();
    }, problem => say(problem.message));

    return html`<article class="key"><a class="back" href="#keys">‹ All keys</a><h1><${Copy} text=${shown(name)} /></h1>${show(now, key => {
        if (draft) return html`<${Editor} draft=${draft} now=${key || { key: name, revision: 0, value: '' }} close=${close} />`;
        if (!key) {
            return html`<p class="facts">${said || 'Key not found.'}</p>
                <button onClick=${() => edit(removed || { text: '' })}>${removed === null ? 'Create key' : 'Restore key'}</button>`;
        }
        const versions = past.data?.versions || [], at = Math.max(0, versions.findIndex(version => version.revision === chosen));
        const pick = n => { choose(n ? versions[n].revision : null); view(n ? 'changes' : null); };
        return html`
            <p class="facts">${at ? html`Older value, written <${Ago} time=${versions[at].time} /> at revision ${count(chosen)}`
                : html`Changed <${Ago} time=${key.changed} /> at revision ${count(key.revision)} · value of ${bytes(key.value.length)}`}
                ${!at && key.lease && html` · deleted in ${span(key.lease.left)} unless <a href="#leases">its lease</a> is renewed`}</p>
            ${said && html`<p class="said" role="status"><${Icon} of="ok" />${said}</p>`}
            <div class="value">
                <${Value} value=${at ? versions[at].value : key.value} before=${versions[at + 1]} mode=${mode} view=${view}
                    fresh=${!at && api.serverTime() - key.changed < 2000}>
                    ${plain => !key.writable ? html`<span class="quiet">You have read-only access to this key.</span>`
                        : key.value.startsWith('k8s\0') ? html`<span class="quiet">Use kubectl to edit this object.</span>`
                        : plain === null ? html`<span class="quiet">Binary value: use etcdctl to edit it.</span>`
                        : at ? html`<button onClick=${() => edit({ text: plain, from: chosen })}>Restore this value</button>`
                        : html`<button onClick=${() => edit({ text: plain })}>Edit</button>
                            <${Sure} label="Delete" question="Delete this key?" act=${() => remove(key)} />`}
                <//>
                <nav class="versions" aria-label="History"><h2>History</h2>${show(past, ({ compacted, more }) => html`
                    <ol>${versions.map((version, n) => html`<li><button aria-pressed=${n === at} onClick=${() => pick(n)}>
                        ${n ? html`<${Ago} time=${version.time} />` : 'Current'}<small>
                            <span class="unseen">, revision </span>${count(version.revision)}</small></button></li>`)}</ol>
                    <p class="quiet">${more ? 'Use etcdctl get --rev to see older values.'
                        : compacted ? `Older values were removed by the compaction at revision ${count(compacted)}.` : 'This is the complete history.'}</p>`)}</nav>
            </div>`;
    })}</article>`;
}

const VIEWS = { object: 'Kubernetes', json: 'JSON', text: 'Text', hex: 'Hex', changes: 'Changes' };

/** A value in the best of the ways that fit it. children: the buttons beside the choice, given the value as text or null. */
function Value({ value, before, mode, view, fresh, children }) {
    if (value === null) return html`<p class="quiet">The key was deleted at this revision.</p>`;
    const plain = text(value), object = asObject(value), json = asJson(plain);
    const can = { object, json, text: plain !== null && !object, hex: true, changes: before }, kinds = Object.keys(VIEWS).filter(kind => can[kind]);
    const kind = can[mode] ? mode : kinds[0];
    return html`<div><div class="tools">
            <${Choice} label="Show as" value=${kind} choose=${view} options=${Object.fromEntries(kinds.map(kind => [kind, VIEWS[kind]]))} />
            ${children(object ? null : plain)}</div>
        ${kind === 'object' ? html`<${Kubernetes} ...${object} />`
            : kind === 'changes' ? html`<${Difference} from=${before.value ?? ''} to=${value} />`
            : html`<pre tabindex="0" class="${kind} ${fresh && 'fresh'}" key=${value}>${
                { json, text: plain || '(empty)', hex: asHex(value) }[kind]}</pre>`}</div>`;
}

const Kubernetes = ({ kind, version, name, namespace }) => html`<dl><dt>Kind</dt><dd>${kind} <small>${version}</small></dd><dt>Name</dt><dd>${name}</dd>
        ${namespace && html`<dt>Namespace</dt><dd>${namespace}</dd>`}</dl>
    <p class="quiet">The remaining fields use the Kubernetes storage format. To view them:</p>
    <p><${Copy} text=${kubectl([kind.toLowerCase(), name], namespace)} /></p>`;
function kubectl(operands, namespace) {
    const words = operands.map(quoted).join(' '), options = `${namespace ? `-n ${quoted(namespace)} ` : ''}-o yaml`;
    // kubectl would take a name such as --kubeconfig=FILE for an option.
    return `kubectl get ${operands.some(word => word.startsWith('-')) ? `${options} -- ${words}` : `${words} ${options}`}`;
}
/** One word for a shell: whoever wrote the value chose it. */
const quoted = word => /^[\w.:@-]+$/.test(word) ? word : `'${shown(word).replaceAll("'", "'\\''")}'`;

/** A destructive action, which asks for confirmation in place. Cancel gets the focus, so that pressing Enter twice is harmless. */
function Sure({ label, question, act }) {
    const [asked, ask] = useState(null), focused = useRef();
    useEffect(() => { if (asked !== null) focused.current.focus(); }, [asked]);
    const content = html`<${Icon} of="trash" />${label}`;
    return asked ? html`<span class="sure" role="alert">${question} <button class="danger main" onClick=${act}>${content}</button>${' '}
            <button ref=${focused} onClick=${() => ask(false)}>Cancel</button></span>`
        : html`<button class="sure danger" ref=${focused} onClick=${() => ask(true)}>${content}</button>`;
}
