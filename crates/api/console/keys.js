// The Keys page: finds a key in the tree or by a part of its name, and opens it.
import { html, useEffect, useRef, useState } from './lib/htm-preact.js';
import * as api from './api.js';
import { mayDiscard } from './drafts.js';
import { NewKey } from './editor.js';
import { Key } from './key.js';
import { show, useAnswer } from './requests.js';
import { Tree } from './tree.js';
import { count, short, shown, text, toBytes, toKey } from './ui.js';

const MATCHES_MAX = 200;
/** A search waits this long for the next letter, in ms. */
const TYPING_PAUSE = 150;

/** @type {(selector: string) => void} */
const focus = selector => /** @type {HTMLElement | null} */ (document.querySelector(selector))?.focus();

/**
 * @param {{ argument: string }} properties The open key, if any.
 * @returns {unknown}
 */
export function Keys({ argument: key }) {
    const [words, search] = useState(''), [isOpening, setOpening] = useState(false), [isCreating, setCreating] = useState(false);
    useEffect(() => setCreating(false), [key]);
    /** @type {(name: string) => void} */
    const open = name => {
        setOpening(false);
        // The frame asks before the address changes.
        if (name !== key) location.hash = toKey(name);
        else if (isCreating && mayDiscard()) setCreating(false);
    };
    /** @type {(name: string) => void} */
    const created = name => { search(''); open(name); };
    const close = () => { setCreating(false); focus('.find button'); };
    const prefix = text(key.slice(0, key.lastIndexOf('/') + 1)) ?? '';
    /** @type {(event: KeyboardEvent) => void} */
    const press = event => {
        if (event.key === 'Escape') search('');
        setOpening(event.key === 'Enter' && words !== '');
        if (event.key !== 'ArrowDown') return;
        event.preventDefault();
        focus('.results a, .tree [tabindex="0"]');
    };
    return html`<div class="finder ${key || isCreating ? 'aside' : ''}">
            <div class="find"><input id="search" type="search" placeholder="Search keys" aria-label="Search all key names" value=${words}
                onInput=${(/** @type {{ target: HTMLInputElement }} */ event) => search(event.target.value)} onKeyDown=${press} />
                <button onClick=${() => !isCreating && mayDiscard() && setCreating(true)}>New key</button></div>
            ${words ? html`<${Results} key=${words} words=${words} selected=${key} isOpening=${isOpening} open=${open} />`
                : html`<${Tree} selected=${key} open=${open} />`}
        </div>
        ${isCreating ? html`<${NewKey} start=${prefix || words} created=${created} close=${close} />`
            : key ? html`<${Key} key=${key} name=${key} />` : html`<div class="none keyboard"><p>Select a key to see its value and history.</p>
            <dl><dt><kbd>/</kbd></dt><dd>search</dd><dt><kbd>↑</kbd> <kbd>↓</kbd></dt><dd>move</dd>
                <dt><kbd>→</kbd> <kbd>←</kbd></dt><dd>expand and collapse</dd><dt><kbd>Enter</kbd></dt><dd>open</dd></dl></div>`}`;
}

/**
 * Names that begin with the words come at once. Then the server goes through all others, and says how far it is.
 * @param {{ words: string, selected: string, isOpening: boolean, open: (key: string) => void }} properties
 *  `isOpening`: the user has pressed Enter, which opens the first match.
 * @returns {unknown}
 */
function Results({ words, selected, isOpening, open }) {
    /** @typedef {{ keys: string[], searched: number, total: number, isComplete: boolean }} Found */
    const [partial, report] = useState(/** @type {Found | null} */ (null)), isStopped = useRef(false), name = toBytes(words);
    useEffect(() => () => { isStopped.current = true; }, []);
    const answer = useAnswer(async () => {
        isStopped.current = false;
        await new Promise(resume => setTimeout(resume, TYPING_PAUSE));
        /** @type {Found} */
        let found = { keys: [], searched: 0, total: 0, isComplete: false };
        try {
            for (let next; !found.isComplete && found.keys.length < MATCHES_MAX && !isStopped.current;) {
                const part = await api.search(name, next);
                next = part.next;
                report(found = { ...part, keys: [...found.keys, ...part.keys], isComplete: next === null });
            }
        } finally {
            report(null);
        }
        return found;
    }, [words], 0);
    // Without a match, the key of that name may have been deleted, or is to be created.
    const first = (partial ?? answer.data)?.keys[0] ?? (!partial && answer.data?.isComplete ? name : null);
    useEffect(() => { if (isOpening && first) open(first); }, [isOpening, first]);
    /** @type {(event: KeyboardEvent & { target: HTMLElement }) => void} */
    const move = event => {
        if (event.key !== 'ArrowDown' && event.key !== 'ArrowUp') return;
        event.preventDefault();
        const row = event.target.closest('li'), next = event.key === 'ArrowUp' ? row?.previousElementSibling : row?.nextElementSibling;
        if (next) next.querySelector('a')?.focus();
        else focus('#search');
    };
    /** @type {(key: string) => unknown} */
    const marked = key => String(shown(key)).split(words).flatMap((part, at) => at ? [html`<mark>${words}</mark>`, part] : [part]);
    /** @type {(found: Found) => unknown} */
    const list = ({ keys, searched, total, isComplete }) => html`
        <p class="progress" role="status">${count(keys.length)} found, ${isComplete ? short(total) : `${short(searched)} of ${short(total)}`} keys searched${' '}
            ${partial && html`<button class="plain" onClick=${() => { isStopped.current = true; }}>Stop</button>`}</p>
        <ul class="results" onKeyDown=${move}>${keys.map(key => html`<li class=${key === selected && 'selected'}>
            <a class="name" href=${toKey(key)} onClick=${() => key === selected && open(key)}>${marked(key)}</a></li>`)}</ul>
        ${!isComplete && !partial && html`<p class="progress">There may be more matches. Refine the search to narrow the results.</p>`}
        ${!keys.includes(name) && html`<p class="progress"><a href=${toKey(name)}>${isComplete ? 'Create or restore a' : 'Open the'} key with this name</a></p>`}`;
    return partial ? list(partial) : show(answer, list);
}
