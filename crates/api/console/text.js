// Values as the editor has them: their exact text, what differs between two, and how two changes combine.
import { diff3MergeRegions, diffIndices } from './lib/diff3.js';
import { text, toBytes } from './ui.js';

/** A text area turns CR and CRLF into LF, so it gets this sign for each CR. */
export const RETURN = '\u240d';
/** The library's time is quadratic in repeated tokens, which words and fields have many of. */
const WORDS_MAX = 2000;

/** @type {(value: string) => string | null} The text to edit; null if that could not give the same bytes back. */
export const toField = value => {
    const plain = text(value);
    return plain === null || plain.includes(RETURN) ? null : plain.replaceAll('\r', RETURN);
};
/** @type {(typed: string) => string} */
export const fromField = typed => toBytes(typed.replaceAll(RETURN, '\r'));

/** @type {(plain: string) => string[]} */
const lines = plain => plain.match(/[^\n]*\n|[^\n]+/g) ?? [];
/** @type {(plain: string) => string[]} A name stays with its value, so that no merge gives the value to another name. */
const fields = plain => plain.match(/[^\n,[\]{}\u240d]+|[^]/gu) ?? [];
/** @type {(plain: string) => string[]} */
const words = plain => plain.match(/[^\s"',:;=[\]{}()\u240d]+|[^]/gu) ?? [];

/**
 * Takes off the tokens with which all lists begin and end.
 * @param {string[][]} lists
 * @returns {{ start: string[], middles: string[][], end: string[] }}
 */
function trimmed(lists) {
    const [first] = lists, shortest = Math.min(...lists.map(list => list.length));
    let start = 0, end = 0;
    while (start < shortest && lists.every(list => list[start] === first[start])) start++;
    while (start + end < shortest && lists.every(list => list.at(-1 - end) === first.at(-1 - end))) end++;
    return { start: first.slice(0, start), middles: lists.map(list => list.slice(start, list.length - end)), end: first.slice(first.length - end) };
}

/**
 * @typedef {{ same: string[], from: string[], to: string[] }} Hunk Equal tokens, and the change after them. The last hunk has no change.
 * @param {string[]} from
 * @param {string[]} to
 * @param {number} tokensMax More tokens count as one change.
 * @returns {Hunk[]}
 */
function hunks(from, to, tokensMax) {
    const { start, middles: [before, after] } = trimmed([from, to]);
    const changes = before.length + after.length > tokensMax ? [{ buffer1: [0, before.length], buffer1Content: before, buffer2Content: after }]
        : diffIndices(before, after);
    let done = 0;
    const found = changes.map(({ buffer1: [at, length], buffer1Content, buffer2Content }) => {
        const same = from.slice(done, start.length + at);
        done = start.length + at + length;
        return { same, from: buffer1Content, to: buffer2Content };
    });
    return [...found, { same: from.slice(done), from: [], to: [] }];
}

/** @type {(from: string, to: string) => Hunk[]} */
export const changedLines = (from, to) => hunks(lines(from), lines(to), Infinity);
/** @type {(from: string, to: string) => Hunk[]} */
export const changedWords = (from, to) => hunks(words(from), words(to), WORDS_MAX);

/**
 * Whether each change of one side has a token that tells where it belongs: among those that it replaces, or else the one that it follows.
 * A diff takes the equal lines of two records for each other, so a change of such a line could land in the wrong record.
 * @param {string[]} side
 * @param {string[]} base
 * @param {string[]} other
 * @returns {boolean}
 */
function isUnambiguous(side, base, other) {
    const counts = [base, other].map(tokens => Map.groupBy(tokens, token => token));
    /** @type {(token: string) => boolean} */
    const isUnique = token => counts.every(groups => (groups.get(token)?.length ?? 0) < 2);
    return hunks(base, side, Infinity).slice(0, -1).every(({ same, from }) => (from.length ? from : same.length ? same.slice(-1) : base.slice(0, 1)).some(isUnique));
}

/**
 * Both changes of a text in one, line by line, and field by field where they touch the same or adjacent lines.
 * @param {string[]} texts Mine, the base and theirs.
 * @param {typeof lines} split
 * @returns {string | null} null if they overlap, or if the place of one is ambiguous.
 */
export function merged(texts, split = lines) {
    const [a, old, b] = texts.map(split), { start, middles: [mine, base, theirs], end } = trimmed([a, old, b]);
    if (split === fields && mine.length + base.length + theirs.length > 3 * WORDS_MAX) return null;
    if (!isUnambiguous(a, old, b) || !isUnambiguous(b, old, a)) return null;
    const parts = diff3MergeRegions(mine, base, theirs).map(region => {
        if (region.stable) return region.bufferContent.join('');
        const sides = [region.aContent, region.oContent, region.bContent].map(tokens => tokens.join(''));
        return sides[0] === sides[2] ? sides[0] : split === fields ? null : merged(sides, fields);
    });
    return parts.includes(null) ? null : [start, parts, end].flat().join('');
}
