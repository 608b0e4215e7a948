// @ts-check
// Form fields with a label and a hint. `value` is the initial value: a reload of the page's data keeps the user's input.

import { useId, useState } from "preact/hooks";
import { component, html } from "./view.js";

/** @typedef {import("./view.js").View} View */
/** @typedef {{ value: string | undefined, label: string }} Option */
/**
 * @typedef {object} FieldProps
 * @property {string} label
 * @property {string} name
 * @property {string | number} [value]
 * @property {View} [hint]
 * @property {boolean} [optional]
 * @property {(value: string) => void} [onChange]
 * @property {boolean} [disabled]
 */
/**
 * @typedef {Partial<Record<"type" | "placeholder" | "pattern" | "title" | "autocomplete" | "accept" | "list", string>
 *   & Record<"min" | "max" | "step" | "minLength" | "maxLength" | "rows", number | string>
 *   & Record<"autofocus" | "readOnly", boolean>>} Attributes
 */

/** The attributes of a field for a resource's id. */
export const ID_RULES = {
  pattern: "[a-z0-9]([a-z0-9\\-]*[a-z0-9])?",
  maxLength: 63,
  title: "Lowercase letters, digits and hyphens",
};

/**
 * @param {FieldProps & Attributes} props
 * @param {(attributes: object) => View} control
 */
function useField({ label, hint, optional, onChange, ...attributes }, control) {
  const id = useId();
  /** @param {{ currentTarget: HTMLInputElement }} event */
  function onInput({ currentTarget: input }) {
    // Forms trim their texts, so spaces alone would pass for a value and then be sent as none.
    const isBlank = input.required && input.type === "text" && /^\s+$/.test(input.value);
    input.setCustomValidity(isBlank ? "Enter more than spaces." : "");
    onChange?.(input.value);
  }
  return html`<div class="field">
    <label for=${id}>${label}${optional && html`<span class="muted"> (optional)</span>`}</label>
    ${control({ id, required: !optional, "aria-describedby": hint ? `${id}-hint` : undefined, onInput, ...attributes })}
    ${hint && html`<small id="${id}-hint">${hint}</small>`}
  </div>`;
}

export const TextField = component((/** @type {FieldProps & Attributes} */ { value, ...props }) =>
  useField(
    props,
    (attributes) =>
      html`<input
        autocomplete="off"
        autocapitalize="off"
        spellcheck=${false}
        defaultValue=${value}
        ...${attributes}
      />`,
  ),
);

/** @param {FieldProps & Attributes} props */
export const NumberField = (props) => TextField({ type: "number", min: 0, ...props });

export const TextArea = component((/** @type {FieldProps & Attributes} */ { value, ...props }) =>
  useField(
    props,
    (attributes) =>
      html`<textarea rows="4" autocapitalize="off" spellcheck=${false} defaultValue=${value} ...${attributes} />`,
  ),
);

/** Without `options`, they are still being loaded. `none` is shown if there are none. */
export const Select = component(
  (/** @type {FieldProps & { options?: Option[] | null, none?: string }} */ { value, options, none, ...props }) => {
    const [chosen, setChosen] = useState(/** @type {string | undefined} */ (undefined));
    const shown = options?.length ? options : [{ value: "", label: options ? (none ?? "None available") : "Loading…" }];
    const current = shown.find((option) => (option.value ?? "") === (chosen ?? String(value ?? ""))) ?? shown[0];
    /** @param {string} next */
    function onChange(next) {
      setChosen(next);
      props.onChange?.(next);
    }
    // An empty value that the caller offers is a valid choice.
    const required = !props.optional && !options?.some((option) => !option.value);
    return useField(
      { ...props, onChange },
      (attributes) =>
        html`<select ...${attributes} required=${required} value=${current.value ?? ""}>
          ${shown.map((option) => html`<option key=${option.value} value=${option.value ?? ""}>${option.label}</option>`)}
        </select>`,
    );
  },
);

/**
 * @typedef {object} CheckboxProps
 * @property {string} label
 * @property {string} name
 * @property {boolean} [checked]
 * @property {string} [value] Distinguishes the checkboxes of a group.
 * @property {View} [hint]
 * @property {(checked: boolean) => void} [onChange]
 */

export const Checkbox = component((/** @type {CheckboxProps} */ { label, name, checked, value, hint, onChange }) => {
  const id = useId();
  return html`<div class="check">
    <input
      id=${id}
      type="checkbox"
      name=${name}
      value=${value ?? "on"}
      defaultChecked=${checked}
      aria-describedby=${hint ? `${id}-hint` : undefined}
      onChange=${(/** @type {{ currentTarget: HTMLInputElement }} */ event) => onChange?.(event.currentTarget.checked)}
    />
    <label for=${id}>${label}</label>
    ${hint && html`<small id="${id}-hint">${hint}</small>`}
  </div>`;
});

/**
 * A radio button in a box. With `onChange`, the caller controls `checked`.
 * @param {Omit<CheckboxProps, "hint" | "onChange"> & { notes?: View[], disabled?: boolean, onChange?: () => void }} props
 */
export function Choice({ label, notes, checked, ...attributes }) {
  const state = attributes.onChange ? { checked } : { defaultChecked: checked };
  return html`<label key=${attributes.value} class="choice">
    <input type="radio" required ...${attributes} ...${state} />
    <span><strong>${label}</strong>${notes?.map((note) => html`<small>${note}</small>`)}</span>
  </label>`;
}

/**
 * @param {string} legend
 * @param {View[]} choices
 */
export const Choices = (legend, choices) =>
  html`<fieldset>
    <legend>${legend}</legend>
    <div class="choices">${choices}</div>
  </fieldset>`;
