// Keeps typed text, and the outcome of a write, from being lost without a question. A page has at most one editor.
import { useLayoutEffect } from './lib/htm-preact.js';

let hasDraft = false, openWrites = 0;

addEventListener('beforeunload', event => { if (hasDraft || openWrites) event.preventDefault(); });

/** @param {boolean} isUnsaved Whether the calling editor has text that exists nowhere else. */
export function useDraft(isUnsaved) {
    useLayoutEffect(() => {
        hasDraft = isUnsaved;
        return dropDraft;
    }, [isUnsaved]);
}

/** @param {boolean} isOpen Whether the caller has sent a write whose outcome it does not know yet. */
export function useOpenWrite(isOpen) {
    useLayoutEffect(() => {
        openWrites += Number(isOpen);
        return () => { openWrites -= Number(isOpen); };
    }, [isOpen]);
}

/** For an editor whose text has been saved, and which is about to close. */
export function dropDraft() {
    hasDraft = false;
}

/** @returns {boolean} Whether the editor may be closed. Asks the user if that would lose text. */
export function mayDiscard() {
    const warning = openWrites ? 'A change has been sent, and may still take effect. ' : '';
    return !(hasDraft || openWrites) || confirm(warning + (hasDraft ? 'Discard the text in the editor?' : 'Leave anyway?'));
}
