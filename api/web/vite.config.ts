import { fileURLToPath } from "node:url";
import { defineConfig } from "vite";

// Nothing is inlined, because the Content Security Policy allows only files of this origin.
export default defineConfig({
  base: "/ui/",
  // No page can then forget to check that the user is still there before it navigates.
  resolve: {
    alias: [{ find: /^react-router-dom$/, replacement: fileURLToPath(new URL("src/router.ts", import.meta.url)) }],
  },
  server: { fs: { allow: [".", "../../doc"] } }, // For the tests of the manual.
  build: {
    target: "es2022", // noVNC has a top-level await.
    assetsInlineLimit: 0,
    modulePreload: { polyfill: false },
    rollupOptions: { onwarn: (warning, warn) => warning.code === "MODULE_LEVEL_DIRECTIVE" || warn(warning) },
  },
});
