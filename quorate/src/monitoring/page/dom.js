// Builds and updates elements. Strings always become text nodes, never markup.

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat(Infinity).filter(Boolean));
  return element;
}

/** Creates an HTML element. Children may be nested in arrays, and falsy ones are skipped. */
export function html(tag, attributes, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/** Like `html`, for SVG. */
export function svg(tag, attributes, ...children) {
  return fill(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, children);
}

/**
 * Sets the content of the element `id`. Nodes that have not changed stay in place, so that an
 * update does not clear the user's selection or swallow a click.
 */
export function show(id, ...children) {
  patch(document.getElementById(id), html('div', {}, children));
}

function patch(parent, wanted) {
  const [current, next] = [[...parent.childNodes], [...wanted.childNodes]];
  next.forEach((node, index) => {
    const old = current[index];
    if (!old) parent.append(node);
    else if (old.cloneNode().isEqualNode(node.cloneNode())) patch(old, node);
    else old.replaceWith(node);
  });
  for (const node of current.slice(next.length)) node.remove();
}
