"""Reads the output of `declare -f`, and reports the statements whose failure Bash ignores in spite of errexit."""

import re
import sys


def without_strings(text):
    """Drops here-documents and quoted text, but keeps the command substitutions in it."""
    text = re.sub(r"<< ?'(\w+)'(.*)\n(?:.*\n)*?\1\n", r"\2\n", text)
    code, stack = [], ["("]
    for token in re.findall(r"\\.|\$\(|.", text, re.DOTALL):
        if token == stack[-1] and token != "(":
            stack.pop()
        elif stack[-1] == "'" or (stack[-1] == '"' and token != "$("):
            continue
        elif token in ("'", '"'):
            stack.append(token)
        else:
            code.append(token)
            if token in ("(", "$("):
                stack.append("(")
            elif token == ")" and len(stack) > 1:
                stack.pop()
    return "".join(code)


def helpers(code):
    """The lab's functions that the code calls, except `fail`, which works in any context."""
    words = re.findall(r"(?:^(?:if |while |until )?|[(|&;!{])\s*(?:\w+=\S* )*(\w+)(?=[ ;)]|$)", code)
    return (set(words) & functions.keys()) - {"fail"}


def needs_errexit(name):
    """Whether the function has a step whose failure neither ends the scenario explicitly nor is its result."""
    *steps, last = functions[name]
    unguarded = [step for step in steps if not re.search(r"^local [\w ]+$|\|\| (fail|exit)\b", step)]
    return bool(unguarded) or any(map(needs_errexit, helpers(last) - {name}))


def problems(statement):
    branch = re.match(r"(if|while|until) ", statement)
    operators = re.sub(r"\[\[ .*? \]\]", lambda test: re.sub(r"&&|\|\|", ";", test[0]), statement)
    if not branch and "||" not in operators and (operators.startswith("! ") or "&&" in operators):
        yield "errexit ignores `! command` and `a && b`"
    condition = statement if branch else operators.rpartition("||")[0]
    for name in sorted(helpers(condition)):
        if needs_errexit(name):
            yield f"{name} has several steps, and errexit is off in a condition"


functions = {
    name: [line.strip().rstrip(";") for line in without_strings(body).splitlines() if line.strip()]
    for name, body in re.findall(r"^(\w+) \(\) \n\{ \n(.*?\n)\}", sys.stdin.read(), re.DOTALL | re.MULTILINE)
}
found = [f"{name}: {problem}: {line}" for name, lines in functions.items() for line in lines for problem in problems(line)]
sys.exit("\n".join(found) if found else 0 if functions else "no functions on standard input")
