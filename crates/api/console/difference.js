// Shows every byte in which two values differ.
import { html, useMemo } from './lib/htm-preact.js';
import { RETURN, changedLines, changedWords } from './text.js';
import { text } from './ui.js';
import { asHex } from './values.js';

/** Unchanged lines around a change. */
const CONTEXT = 2;

/** @type {(plain: string) => string} Characters that would be invisible, or turn others, get a sign. */
const visible = plain => plain.replaceAll('\r', RETURN).replace(/[^\t\n\P{C}]|[\p{Zl}\p{Zp}]/gu, c => `\\u{${c.codePointAt(0)?.toString(16)}}`);

/**
 * @param {{ from: string, to: string }} properties Bytes.
 * @returns {unknown}
 */
export function Difference({ from, to }) {
    return useMemo(() => {
        if (from === to) return html`<p class="quiet">No difference.</p>`;
        const plain = [from, to].map(text), isText = !plain.includes(null);
        const [before, after] = isText ? plain.map(String) : [from, to].map(value => asHex(value, Infinity));
        const all = changedLines(before, after), ends = [before, after].map(it => it.endsWith('\n'));
        return html`<pre class="difference" tabindex="0">${all.map(({ same, from, to }, at) => html`
                ${context(same, at > 0, at < all.length - 1)}${change(from.join(''), to.join(''))}`)}</pre>
            ${isText && before && after && ends[0] !== ends[1] && html`<p class="quiet">The line end after the last line is ${ends[1] ? 'added' : 'removed'}.</p>`}`;
    }, [from, to]);
}

/** @type {(same: string[], followsChange: boolean, precedesChange: boolean) => unknown} */
function context(same, followsChange, precedesChange) {
    const head = followsChange ? CONTEXT : 0, tail = precedesChange ? CONTEXT : 0;
    /** @type {(lines: string[]) => unknown} */
    const unchanged = lines => block(' ', '', [[lines.join(''), false]]);
    return same.length <= head + tail ? unchanged(same)
        : [unchanged(same.slice(0, head)), html`<span class="gap">⋯</span>`, unchanged(same.slice(same.length - tail))];
}

/** @type {(from: string, to: string) => unknown} Lines that replace others, with their changed words marked. */
function change(from, to) {
    const words = changedWords(from, to), isMarked = !!from && !!to;
    /** @type {(side: 'from' | 'to') => [string, boolean][]} */
    const parts = side => words.flatMap(hunk => [[hunk.same.join(''), false], [hunk[side].join(''), isMarked]]);
    return [block('−', 'less', parts('from')), block('+', 'more', parts('to'))];
}

/** @type {(sign: string, kind: string, parts: [string, boolean][]) => unknown} Whole lines, each after the sign. */
function block(sign, kind, parts) {
    const shown = parts.filter(([part]) => part).map(([part, isMarked], at, all) => {
        const lines = visible(at === all.length - 1 ? part.replace(/\n$/, '') : part).replaceAll('\n', `\n${sign} `);
        return isMarked ? html`<mark>${lines}</mark>` : lines;
    });
    return shown.length > 0 && html`<span class=${kind}>${sign} ${shown}</span>`;
}
