import io.fabric8.kubernetes.api.model.ConfigMap;
import io.fabric8.kubernetes.api.model.ConfigMapBuilder;
import io.fabric8.kubernetes.client.KubernetesClient;
import io.fabric8.kubernetes.client.KubernetesClientBuilder;
import io.fabric8.kubernetes.client.Watch;
import io.fabric8.kubernetes.client.Watcher;
import io.fabric8.kubernetes.client.WatcherException;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

/** Applies, lists, watches and deletes a ConfigMap with the credentials in KUBECONFIG, and prints what it sees. */
public final class Fabric8 implements Watcher<ConfigMap> {
  private static final String NAME = "fabric8";

  private final BlockingQueue<String> events = new LinkedBlockingQueue<>();

  public static void main(String[] arguments) throws InterruptedException {
    var watcher = new Fabric8();
    try (KubernetesClient client = new KubernetesClientBuilder().build()) {
      var configMaps = client.configMaps().inNamespace("default");
      Watch watch = configMaps.withName(NAME).watch(watcher);

      for (String text : new String[] {"one", "two"}) {
        configMaps.resource(withText(text)).serverSideApply();
        watcher.printNextEvent();
      }
      for (ConfigMap listed : configMaps.withField("metadata.name", NAME).list().getItems()) {
        System.out.println("listed " + listed.getData().get("text"));
      }

      configMaps.withName(NAME).delete();
      watcher.printNextEvent();
      watch.close();
    }
  }

  private static ConfigMap withText(String text) {
    return new ConfigMapBuilder().withNewMetadata().withName(NAME).endMetadata().addToData("text", text).build();
  }

  private void printNextEvent() throws InterruptedException {
    String event = events.poll(60, TimeUnit.SECONDS);
    System.out.println(event == null ? "no event" : event);
  }

  @Override
  public void eventReceived(Action action, ConfigMap configMap) {
    events.add(action + " " + configMap.getData().get("text"));
  }

  @Override
  public void onClose(WatcherException cause) {
    events.add("the watch failed: " + cause);
  }
}
