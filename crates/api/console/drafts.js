// Keeps typed text from being lost without a question. A page has at most one editor.
import { useLayoutEffect } from './lib/htm-preact.js';

let hasDraft = false;

addEventListener('beforeunload', event => { if (hasDraft) event.preventDefault(); });

/** @param {boolean} isUnsaved Whether the calling editor has text that exists nowhere else. */
export function useDraft(isUnsaved) {
    useLayoutEffect(() => {
        hasDraft = isUnsaved;
        return dropDraft;
    }, [isUnsaved]);
}

/** For an editor whose text has been saved, and which is about to close. */
export function dropDraft() {
    hasDraft = false;
}

/** @returns {boolean} Whether the editor may be closed. Asks the user if that would lose text. */
export const mayDiscard = () => !hasDraft || confirm('Discard your unsaved changes?');
