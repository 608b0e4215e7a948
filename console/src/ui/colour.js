// @ts-check
// Derives readable colours from the provider's, by the contrast ratio of WCAG 2.

const [BLACK, WHITE] = ["#000000", "#ffffff"];
/** The darkest background of text in the light mode, and the lightest in the dark mode (style.css). */
const [LIGHT_SURFACE, DARK_SURFACE] = ["#dde1e6", "#333b46"];
const CONTRAST_MIN = 4.5;

/** @param {string} hex `#rrggbb`. */
const channels = (hex) => [1, 3, 5].map((at) => parseInt(hex.slice(at, at + 2), 16));

/** @param {string} hex */
function luminance(hex) {
  const linear = channels(hex).map((value) => (value <= 10 ? value / 3294.6 : ((value / 255 + 0.055) / 1.055) ** 2.4));
  return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2];
}

/**
 * @param {string} one
 * @param {string} other
 */
function contrast(one, other) {
  const both = [luminance(one) + 0.05, luminance(other) + 0.05];
  return Math.max(...both) / Math.min(...both);
}

/**
 * Mixes as little of `towards` into a colour as makes it readable on a background.
 * @param {string} colour
 * @param {string} background
 * @param {string} towards
 */
function readable(colour, background, towards) {
  for (let percent = 0; percent < 100; percent += 2) {
    const mixed = channels(colour).map((value, at) => value + ((channels(towards)[at] - value) * percent) / 100);
    const hex = `#${mixed.map((value) => Math.round(value).toString(16).padStart(2, "0")).join("")}`;
    if (contrast(hex, background) >= CONTRAST_MIN) return hex;
  }
  return towards;
}

/**
 * The CSS properties for a colour: buttons have the colour itself, and links a readable shade of it.
 * @param {string} colour `#rrggbb`.
 */
export const palette = (colour) => ({
  "--brand": colour,
  "--on-brand": contrast(colour, WHITE) >= CONTRAST_MIN ? WHITE : BLACK,
  "--accent": `light-dark(${readable(colour, LIGHT_SURFACE, BLACK)}, ${readable(colour, DARK_SURFACE, WHITE)})`,
});
