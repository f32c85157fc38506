// Usage: node webpack.js PORT UPSTREAM. Apart from the proxy, the server has its default settings,
// with which it compresses responses.
import webpack from "webpack";
import Server from "webpack-dev-server";

const [port, target] = process.argv.slice(2);
const proxy = [{ context: ["/v1", "/malachi.v1."], target }];
const compiler = webpack({ mode: "development", entry: "data:text/javascript," });
await new Server({ host: "127.0.0.1", port, proxy }, compiler).start();
console.log("listening");
