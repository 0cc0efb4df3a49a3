// The keys as a tree. It asks only for the levels that are open, 100 rows at a time, however many keys there are.
import { html, useEffect, useRef, useState } from './lib/htm-preact.js';
import * as api from './api.js';
import { INTERVAL, show, useAnswer } from './requests.js';
import { Copy, bytes, plural, short, shown } from './ui.js';

/**
 * @typedef {{ key: string, folder: boolean, keys: number, size: number }} Entry
 * @typedef {{ entries: Entry[], pages: number, left: number, further?: Entry }} Level
 *  `left` keys follow the entries. `further` is among those, and leads to the selected key.
 * @typedef {{ id: string, prefix: string, depth: number, entry?: Entry, note?: string, act?: () => void }} Row
 */

/** @type {Map<string, number>} The open levels, with the pages that each shows. They stay open while one looks at other pages. */
const unfolded = new Map([['', 1]]);

/** Closes all levels, whose names the next user may have no permission to read. */
export function forgetTree() {
    unfolded.clear();
    unfolded.set('', 1);
}

/**
 * Loads a level and the open ones below it.
 * @param {string} prefix
 * @param {string} selected
 * @returns {Promise<[string, Level][]>}
 */
async function load(prefix, selected) {
    /** @type {Level} */
    const level = { entries: [], pages: 0, left: 0 };
    for (let next; next !== null && level.pages < (unfolded.get(prefix) ?? 1); level.pages++) {
        const page = await api.level(prefix, 'name', next);
        level.entries.push(...page.rows);
        level.left = page.next ? page.left : 0;
        next = page.next;
    }
    const wanted = selected.slice(0, selected.indexOf('/', prefix.length || 1) + 1) || selected;
    if (level.left && selected.startsWith(prefix) && wanted > (level.entries.at(-1)?.key ?? '')) level.further = await api.entry(prefix, wanted);
    const open = [...level.entries, level.further].filter(entry => entry?.folder && unfolded.has(entry.key));
    return [[prefix, level], ...(await Promise.all(open.map(entry => load(entry?.key ?? '', selected)))).flat()];
}

/**
 * @param {{ selected: string, open: (key: string) => void }} properties
 * @returns {unknown}
 */
export function Tree({ selected, open }) {
    const [, draw] = useState({}), [at, move] = useState(''), tree = useRef(/** @type {HTMLElement | null} */ (null));
    const target = useRef(selected), isScrolled = useRef(false);
    const answer = useAnswer(async () => new Map(await load('', target.current)), [], INTERVAL);
    /** @type {(prefix: string, pages: number) => void} 0 pages close a level. */
    const fold = (prefix, pages) => {
        if (pages) unfolded.set(prefix, pages);
        else unfolded.delete(prefix);
        answer.again();
        draw({});
    };
    useEffect(() => {
        [target.current, isScrolled.current] = [selected, false];
        for (let end = 1; (end = selected.indexOf('/', end) + 1);) unfolded.set(selected.slice(0, end), unfolded.get(selected.slice(0, end)) ?? 1);
        move('');
        answer.again();
    }, [selected]);
    useEffect(() => {
        const row = !isScrolled.current && tree.current?.querySelector('[aria-selected=true]');
        if (row) row.scrollIntoView({ block: 'nearest' });
        isScrolled.current ||= !!row;
    });

    /** @type {(prefix: string, depth: number) => Row[]} */
    const rowsOf = (prefix, depth) => {
        const level = answer.data?.get(prefix), waiting = { id: `more ${prefix}`, prefix, depth, note: answer.error?.message ?? 'Loading …' };
        if (!level) return [waiting];
        /** @type {(entry: Entry) => Row[]} A key may end with a slash, and so be named like the level around it. */
        const withChildren = entry => {
            const { key, folder } = entry, act = () => folder ? fold(key, unfolded.has(key) ? 0 : 1) : open(key);
            return [{ id: `${folder ? 'level' : 'key'} ${key}`, prefix, depth, entry, act }, ...folder && unfolded.has(key) ? rowsOf(key, depth + 1) : []];
        };
        const more = level.pages < (unfolded.get(prefix) ?? 1) ? waiting
            : { ...waiting, note: `Show more (${plural(level.left, 'key')} remaining), or use search`, act: () => fold(prefix, level.pages + 1) };
        return [...level.entries.flatMap(withChildren), ...level.left ? [more] : [], ...level.further ? withChildren(level.further) : []];
    };
    const rows = rowsOf('', 0), index = Math.max(0, rows.findIndex(row => row.id === (at || `key ${selected}`))), current = rows[index];

    /** @type {(row?: Row) => void} */
    const go = row => {
        if (!row) return;
        move(row.id);
        /** @type {HTMLElement | undefined} */ (tree.current?.children[rows.indexOf(row)])?.focus();
    };
    const isFolder = !!current?.entry?.folder, isOpen = isFolder && unfolded.has(current.entry?.key ?? '');
    /** @type {Record<string, (() => void) | undefined>} */
    const keys = {
        ArrowDown: () => go(rows[index + 1]), ArrowUp: () => index ? go(rows[index - 1]) : document.getElementById('search')?.focus(),
        Home: () => go(rows[0]), End: () => go(rows.at(-1)), Enter: () => current.act?.(), ' ': () => current.act?.(),
        ArrowRight: () => isFolder && !isOpen ? current.act?.() : go(rows[index + 1]),
        ArrowLeft: () => isOpen ? current.act?.() : go(rows.find(row => row.id === `level ${current.prefix}`)),
    };
    /** @type {(event: KeyboardEvent) => void} */
    const press = event => {
        const act = keys[event.key];
        if (!act || event.ctrlKey || event.altKey) return;
        event.preventDefault();
        act();
    };
    /** @type {(row: Row) => unknown} */
    const item = row => {
        const { id, prefix, depth, entry, note, act } = row, label = entry && (shown(entry.key.slice(prefix.length)) || '(the prefix itself)');
        // Screen readers do not get the column heads, so the numbers need their units.
        const spoken = entry ? `${label}, ${entry.folder ? `${plural(entry.keys, 'key')}, ` : ''}${bytes(entry.size)}` : note;
        return html`<div role="treeitem" key=${id} aria-level=${depth + 1} aria-selected=${id === `key ${selected}`} aria-label=${spoken}
            aria-expanded=${entry?.folder ? unfolded.has(entry.key) : null} tabindex=${row === current ? 0 : -1} style=${{ '--depth': depth }}
            onClick=${(/** @type {MouseEvent} */ event) => { if (event.detail < 2) { move(id); act?.(); } }}>
            ${entry ? html`<span class="name" title=${shown(entry.key)}>${label}</span>
                <span title=${entry.folder ? plural(entry.keys, 'key') : ''}>${entry.folder && short(entry.keys)}</span><span>${bytes(entry.size)}</span>`
                : html`<span class="note">${note}</span>`}</div>`;
    };
    return show(answer, () => rows.length ? html`<p class="heads" aria-hidden="true"><span>Name</span><span>Keys</span><span>Size</span></p>
            <div class="tree" role="tree" aria-label="Keys" ref=${tree} onKeyDown=${press}>${rows.map(item)}</div>`
        : html`<div class="none"><p>There are no keys that you can read. Choose “New key”, or run:</p><p><${Copy} text="etcdctl put greeting hello" /></p></div>`);
}
