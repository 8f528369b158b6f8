import parser from "@typescript-eslint/parser";
import hooks from "eslint-plugin-react-hooks";

// Only the rules of React's hooks. TypeScript and Prettier check the rest.
export default [
  {
    files: ["src/**/*.{ts,tsx}"],
    languageOptions: { parser },
    linterOptions: { reportUnusedDisableDirectives: "error" },
    plugins: { "react-hooks": hooks },
    rules: { "react-hooks/rules-of-hooks": "error", "react-hooks/exhaustive-deps": "error" },
  },
];
